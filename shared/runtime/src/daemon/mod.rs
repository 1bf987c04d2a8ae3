//! Building blocks of both daemons: settings files, logging, signals, metrics, traces and the HTTP
//! port.

pub mod atomic_file;
pub mod known_hosts;
pub mod logging;
pub mod man_pages;
pub mod outbound;
pub mod program;
pub mod prometheus;
pub mod proxy;
pub mod settings;
pub mod spawn;
pub mod stop_signals;
pub mod traces;
pub mod trust;
pub mod web;
