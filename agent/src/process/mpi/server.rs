//! The MPI server's process: a thread for each task reads requests, and the main thread responds to
//! all of them.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Write};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::ExitCode;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use trainyard_proto::v1::{StepContribution, StepGathered};
use trainyard_runtime::rpc::frame;

use super::no_pmix::Port;
use super::notes::Note;
use super::pmi::{Effect, Pmi};
use super::pmix::{self, Fence};
use super::task::Welcome;
use super::wire::Request;
use super::world::{GATHER_MAX, TOO_LARGE, VARIABLE, World};

/// Time between two calls of an agent that is restarting.
const AGENT_PAUSE: Duration = Duration::from_millis(200);

enum Event {
    Connected(u32, UnixStream),
    Request(u32, Request),
    Fence(Fence),
    Failed(io::Error),
}

struct Server {
    world: World,
    pmi: Pmi,
    tasks: BTreeMap<u32, UnixStream>,
    /// The last all-gather.
    round: u32,
}

/// Entry point of the hidden subcommand. It runs until it is killed, unless it fails.
pub fn main() -> ExitCode {
    let _ = nix::sys::prctl::set_name(c"trainyard-mpi");
    if let Err(error) = serve() {
        Note::Abort(1, format!("the MPI server has failed: {error}")).write();
    }
    ExitCode::FAILURE
}

fn serve() -> io::Result<()> {
    let world: World = serde_json::from_str(&std::env::var(VARIABLE).unwrap_or_default())?;
    std::fs::DirBuilder::new()
        .mode(0o700)
        .create(&world.paths.directory)?;
    let (short, _directory) = frame::shorten(&world.paths.task_socket())?;
    let listener = UnixListener::bind(short)?;
    let (sender, events) = mpsc::channel();
    let mut of_pmix = start_pmix(&world, sender.clone())?;
    std::thread::Builder::new().spawn(move || {
        if let Err(error) = accept(&listener, &sender) {
            let _ = sender.send(Event::Failed(error));
        }
    })?;
    Note::Ready.write();
    let mut server = Server {
        pmi: Pmi::new(&world),
        world,
        tasks: BTreeMap::new(),
        round: 0,
    };
    for event in events {
        match event {
            Event::Connected(rank, task) => {
                server.welcome(rank, task, of_pmix.remove(&rank).unwrap_or_default())
            }
            Event::Request(rank, request) => {
                let effects = server.pmi.handle(rank, &request);
                server.apply(effects)?;
            }
            Event::Fence(mut fence) => {
                let all = server.gather(std::mem::take(&mut fence.data))?;
                fence.complete(all);
            }
            Event::Failed(error) => return Err(error),
        }
    }
    Ok(())
}

/// The PMIx variables of each rank. Many scripts request PMIx for programs that do not use it, so
/// its absence ends the step only when a task asks for it.
fn start_pmix(world: &World, events: Sender<Event>) -> io::Result<BTreeMap<u32, Vec<String>>> {
    let reason = if world.has_pmix {
        match pmix::start(world, move |fence| drop(events.send(Event::Fence(fence)))) {
            Ok(variables) => return Ok(variables),
            Err(why) => format!(
                "its program needs PMIx, which is not available ({why}); start it with mpirun, or ask an administrator to install libpmix"
            ),
        }
    } else {
        "its program needs PMIx, which --mpi=pmi2 does not serve; pass --mpi=pmix".to_owned()
    };
    if world.size() == 1 {
        return Ok(BTreeMap::new());
    }
    let port = Port::open(&world.name, move || Note::Abort(1, reason.clone()).write())?;
    let ranks = world.ranks_on(world.node).into_iter();
    Ok(ranks.map(|rank| (rank, port.variables(rank))).collect())
}

fn accept(listener: &UnixListener, events: &Sender<Event>) -> io::Result<()> {
    for task in listener.incoming() {
        let (task, events) = (task?, events.clone());
        let writer = task.try_clone()?;
        std::thread::Builder::new().spawn(move || {
            let mut reader = BufReader::new(&task);
            if let Ok(rank) = frame::receive_blocking(&mut reader) {
                let _ = events.send(Event::Connected(rank, writer));
                while let Ok(Some(request)) = Request::read(&mut reader) {
                    let _ = events.send(Event::Request(rank, request));
                }
            }
            // A task that has sent something else gets an error instead of waiting.
            let _ = task.shutdown(std::net::Shutdown::Both);
        })?;
    }
    Ok(())
}

impl Server {
    fn welcome(&mut self, rank: u32, mut task: UnixStream, of_pmix: Vec<String>) {
        let (mut variables, if_mpi) = match rank {
            _ if self.world.has_pmix => (of_pmix, Vec::new()),
            // One task is enough to end the step, and spares the others the search.
            0 => (Vec::new(), of_pmix),
            _ => Default::default(),
        };
        variables.extend([
            format!("PMI_RANK={rank}"),
            format!("PMI_SIZE={}", self.world.size()),
            format!("PMI_JOBID={}", self.world.name),
        ]);
        // A descriptor serves only one program, and Python closes it in child processes. MPICH
        // needs none to run alone.
        let without_pmi = self.world.has_pmix && self.world.size() == 1;
        let _ = task.write_all(&frame::encode(&Welcome {
            variables,
            without_pmi,
            if_mpi,
        }));
        self.tasks.insert(rank, task);
    }

    fn apply(&mut self, effects: Vec<Effect>) -> io::Result<()> {
        for effect in effects {
            match effect {
                Effect::Note(note) => note.write(),
                Effect::Respond(rank, text) => {
                    if let Some(task) = self.tasks.get_mut(&rank) {
                        // The agent reports a task that has exited.
                        let _ = task.write_all(text.as_bytes());
                    }
                }
                Effect::Gather(data) => {
                    let all = self.gather(data)?;
                    let responses = self.pmi.gathered(&all).map_err(io::Error::other)?;
                    self.apply(responses)?;
                }
            }
        }
        Ok(())
    }

    /// The data of all nodes. All tasks of this node are waiting for it, so blocking delays none.
    fn gather(&mut self, data: Vec<u8>) -> io::Result<Vec<u8>> {
        if self.world.nodes.len() == 1 {
            return Ok(data);
        }
        if data.len() > GATHER_MAX {
            return Err(io::Error::other(TOO_LARGE));
        }
        self.round += 1;
        let request = frame::encode(&StepContribution {
            round: self.round,
            data,
        });
        let call = || -> io::Result<StepGathered> {
            let (short, _directory) = frame::shorten(&self.world.paths.agent_socket)?;
            let mut agent = UnixStream::connect(short)?;
            agent.write_all(&request)?;
            frame::receive_blocking(&mut agent)
        };
        loop {
            match call() {
                Ok(result) if result.error.is_empty() => return Ok(result.data),
                Ok(result) => return Err(io::Error::other(result.error)),
                Err(_) => std::thread::sleep(AGENT_PAUSE),
            }
        }
    }
}
