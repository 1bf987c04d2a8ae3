//! `trainyard job forward`: forwards local loopback ports to ports of a job, for TensorBoard and
//! Jupyter.
//!
//! Each connection uses a separate stream. Forwarding stops when the job finishes, or on Ctrl-C.

use std::io;
use std::net::Ipv4Addr;

use clap::Args;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use trainyard_grpc::inside_service_client::InsideServiceClient;
use trainyard_proto::v1::{
    ForwardRequest, ForwardResponse, ForwardStart, InputEnd, forward_request::Kind,
    forward_response,
};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::job::accessors::has_ended;

use super::exec::JobNodeArgs;
use super::state::shown_state;
use super::wait::running;
use crate::api::Api;
use crate::args::job_name::{NameArg, flags};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{Console, note};

/// Capacity of the request channel.
const QUEUED: usize = 4;
/// Maximum bytes of data in one message.
const CHUNK_BYTES: usize = 64 * 1024;

#[derive(Debug, Args)]
pub(crate) struct ForwardArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    part: JobNodeArgs,
    /// Port of the job. Use `LOCAL:PORT` for a different local port; LOCAL 0 picks any free port
    #[arg(required = true, value_name = "[LOCAL:]PORT", value_parser = ports)]
    ports: Vec<Ports>,
}

/// A local port, and the job's port that it forwards to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ports {
    here: u16,
    there: u16,
}

fn ports(text: &str) -> Result<Ports, String> {
    let (here, there) = text.split_once(':').unwrap_or((text, text));
    let parsed = here.parse().ok().zip(there.parse().ok());
    parsed
        .map(|(here, there)| Ports { here, there })
        .filter(|ports| ports.there > 0)
        .ok_or_else(|| "expected PORT or LOCAL:PORT, such as 8888 or 9000:8888".to_owned())
}

pub(super) async fn run(context: &Context, args: ForwardArgs) -> Result<u8, Error> {
    let name = args.name.find_single(context).await?;
    let api = context.api()?;
    if args.part.wait {
        running::wait(&api, &name, &mut Console::standard()).await?;
    }
    let mut job = api.client().watch_job(name.to_string());
    let first = job.message().await?;
    if first.as_ref().is_none_or(has_ended) {
        return Err(Error::failure(format!(
            "{name} has finished, so its ports cannot be forwarded"
        )));
    }
    let mut listeners = Vec::new();
    for ports in &args.ports {
        let listener = listen(*ports, &format!("trainyard job forward {}", flags(&name))).await?;
        let here = listener.local_addr()?;
        note(&format!(
            "http://{here} is forwarded to port {} of {name}; press Ctrl-C to stop",
            ports.there
        ));
        listeners.push((listener, ports.there));
    }
    for (listener, port) in listeners {
        let start = ForwardStart {
            job: name.to_string(),
            node: args.part.node.clone().unwrap_or_default(),
            rank: args.part.rank,
            port: port.into(),
        };
        spawn::spawn(accept(api.clone(), listener, start));
    }
    loop {
        tokio::select! {
            now = job.message() => match now? {
                Some(job) if !has_ended(&job) => {}
                Some(job) => {
                    note(&format!("{name} has finished: {}", shown_state(&job)));
                    return Ok(0);
                }
                None => return Ok(0),
            },
            _ = tokio::signal::ctrl_c() => return Ok(0),
        }
    }
}

async fn listen(ports: Ports, command: &str) -> Result<TcpListener, Error> {
    let Ports { here, there } = ports;
    TcpListener::bind((Ipv4Addr::LOCALHOST, here))
        .await
        .map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => Error::failure(format!(
                "local port {here} is in use; to use any free port, run: {command} 0:{there}"
            )),
            _ => Error::failure(format!("cannot listen on local port {here}: {error}")),
        })
}

async fn accept(api: Api, listener: TcpListener, start: ForwardStart) {
    loop {
        match listener.accept().await {
            Ok((socket, _)) => {
                let (api, start) = (api.clone(), start.clone());
                spawn::spawn(async move {
                    if let Err(error) = connect(&api, socket, start).await {
                        note(&format!("trainyard: {error}"));
                    }
                });
            }
            Err(error) => {
                note(&format!("trainyard: cannot accept a connection: {error}"));
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
        }
    }
}

/// Serves one connection.
async fn connect(api: &Api, socket: TcpStream, start: ForwardStart) -> Result<(), Error> {
    let call = |channel| {
        let first = ForwardRequest {
            kind: Some(Kind::Start(start.clone())),
        };
        async move {
            let (to, requests) = mpsc::channel(QUEUED);
            // The channel is new, so this cannot block.
            let _ = to.send(first).await;
            let mut inside = InsideServiceClient::new(channel);
            let answers = inside.forward_job(ReceiverStream::new(requests)).await?;
            Ok(answers.map(|answers| (to, answers)))
        }
    };
    let (to, answers) = api.client().update(call).await?;
    let _ = socket.set_nodelay(true);
    let (from, socket) = socket.into_split();
    tokio::select! {
        passed = pass(answers, socket) => passed,
        () = feed(from, to) => Ok(()),
    }
}

async fn pass(
    mut answers: Streaming<ForwardResponse>,
    mut to: tokio::net::tcp::OwnedWriteHalf,
) -> Result<(), Error> {
    while let Some(answer) = answers.message().await? {
        if let Some(forward_response::Kind::Data(bytes)) = answer.kind
            && to.write_all(&bytes).await.is_err()
        {
            return Ok(());
        }
    }
    let _ = to.shutdown().await;
    Ok(())
}

/// Forwards the local socket's data. Returns only on a failure, because the job may still respond
/// after EOF.
async fn feed(mut from: tokio::net::tcp::OwnedReadHalf, to: mpsc::Sender<ForwardRequest>) {
    let mut block = vec![0; CHUNK_BYTES];
    loop {
        let kind = match from.read(&mut block).await {
            Ok(0) => Kind::DataEnd(InputEnd {}),
            Ok(count) => Kind::Data(block[..count].to_vec()),
            Err(_) => return,
        };
        let last = matches!(kind, Kind::DataEnd(_));
        let sent = to.send(ForwardRequest { kind: Some(kind) }).await;
        if sent.is_err() || last {
            // Keep the sender alive, because dropping it would close the connection.
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_read_as_typed() {
        let pair = |here, there| Ok(Ports { here, there });
        assert_eq!(ports("8888"), pair(8888, 8888));
        assert_eq!(ports("9000:8888"), pair(9000, 8888));
        assert_eq!(ports("0:8888"), pair(0, 8888));
        for wrong in ["", "0", "8888:", "70000", "a:1", "1:0"] {
            assert!(ports(wrong).is_err(), "{wrong}");
        }
    }
}
