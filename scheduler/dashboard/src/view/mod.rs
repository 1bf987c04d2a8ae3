//! Markup that several pages share.

pub(crate) mod chart;
pub(crate) mod findings;
pub(crate) mod goodput;
pub(crate) mod history;
pub(crate) mod job_state;
pub(crate) mod layout;
pub(crate) mod node_state;
pub(crate) mod quotas;
pub(crate) mod schedulers;
pub(crate) mod text;
pub(crate) mod widgets;
