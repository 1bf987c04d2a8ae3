//! Building blocks of both daemons: settings files, logging, signals, metrics, traces and the HTTP port.

#[cfg(feature = "atomic-file")]
pub mod atomic_file;
#[cfg(feature = "tls")]
pub mod known_hosts;
#[cfg(feature = "telemetry")]
pub mod logging;
#[cfg(feature = "manual")]
pub mod man_pages;
#[cfg(feature = "program")]
pub mod program;
pub mod prometheus;
#[cfg(feature = "traces")]
pub mod proxy;
#[cfg(feature = "settings")]
pub mod settings;
#[cfg(feature = "task")]
pub mod spawn;
#[cfg(feature = "stop")]
pub mod stop_signals;
#[cfg(feature = "traces")]
pub mod traces;
#[cfg(feature = "web")]
pub mod web;
