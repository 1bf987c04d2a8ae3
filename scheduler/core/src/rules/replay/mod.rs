//! The part of `apply::replay` that the rules need. It is frozen too.

mod job_names;
