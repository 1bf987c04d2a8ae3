//! The parts of gRPC that need no state: connections in both directions, limits, error statuses,
//! paging, and the table of [`methods`] by which [`crate::router`] handles each request.
//!
//! Every queue is bounded. `[limits]` sets the limits of writes, reads and lists, and these are the
//! others:
//!
//! | Queue | Limit | When the limit is exceeded |
//! |---|---|---|
//! | Connections to a scheduler | 7/8 of the open file limit (`ulimit -n`); 64 concurrent handshakes and 128 waiting; 30 s until the first request | The connection is closed immediately, or refused if the connections all belong to one client. |
//! | Watches | `watches`; one event is buffered for a slow reader | The request is refused. A watcher that falls 100,000 events or 64 MiB behind must list the resources again. |
//! | Log streams and file listings | `files`; four chunks of 64 KiB are buffered per reader | The request is refused. |
//! | Requests about the membership of schedulers | 64 | The request is refused. |
//! | Requests with unknown API tokens | The budget of callers without a credential | The request is refused. |
//! | Refused requests waiting for the audit trail | 100 kinds per five seconds | Further refusals are recorded as one total. |
//! | Requests forwarded to the leader | The limits above, on both the forwarding scheduler and the leader | Either scheduler refuses the request. |
//! | Agents that are starting a session | 256 at a time on the leader | The agents are given evenly spread retry times. |
//! | Messages from an agent | The latest status report and the latest heartbeat | Older messages are dropped, because the latest one is complete. |
//! | Commands for the Raft log | 16,384 or 64 MiB, and the same amount again waiting for a majority. Clients can use at most 1/8 of `writes` of these slots. | The command is refused. Internal operations are retried. |
//! | Reads waiting for a majority | 16,384, for up to 3 s | The request is refused. |
//! | Messages from another scheduler | 32 MiB | The sender's stream is paused. |
//! | Messages to another scheduler | 64 MiB | Messages are dropped and sent again. |
//! | Snapshots from other schedulers | One at a time | The transfer is refused and retried. |
//! | Backups | One at a time per scheduler | The request is refused. |
//! | File readers on an agent | 512, and 32 that read from shares | The request is refused. The readers of one attempt never get all slots. |
//! | Connections from a scheduler to agents | 512 are kept open | The least recently used connection is closed. |
//!
//! When the leader fails, the agents spread their reconnections over a period of 1 ms per agent, up
//! to half of `lease_ms`.

pub mod backpressure;
pub mod channels;
pub mod connections;
pub mod methods;
pub mod paging;
pub mod status;
