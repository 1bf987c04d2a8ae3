//! Commands about nodes: registration, reports, setup, health, reservations, power,
//! classes and deletion.

pub(crate) mod acceptance;
pub(crate) mod classes;
pub(crate) mod deletion;
pub(crate) mod hardware;
pub(crate) mod health;
pub(crate) mod power;
pub(crate) mod reboots;
pub(crate) mod repairs;
pub(crate) mod reports;
pub(crate) mod reservations;
pub(crate) mod setup;
pub(crate) mod witnesses;
