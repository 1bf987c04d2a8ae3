//! Markup that several pages share.

pub(crate) mod chart;
pub(crate) mod findings;
pub(crate) mod job_state;
pub(crate) mod layout;
pub(crate) mod node_state;
pub(crate) mod text;
pub(crate) mod widgets;
