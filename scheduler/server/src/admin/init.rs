//! `init --out` and `issue`: create the certificate authority, the certificates and the
//! configuration files of an installation.
//!
//! `init` writes everything to a directory next to the target and renames it in one step, so an
//! incomplete installation never looks complete. Neither command overwrites a key.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use trainyard_runtime::client::join::{agent_toml, client_toml, list};
use trainyard_runtime::client::renewal::LOCAL_AUTHORITY;
use trainyard_runtime::tls::{Authority, Role, Site, TlsError, read_key, write_key};
use trainyard_runtime::{outln, private_dir};
use trainyard_shared::names::{self, NodeName};

use trainyard_replication::MAX_MEMBER_ID;

use crate::config::{check_address, listen_at};
use crate::secrets::{KEY_FILE, new_key};

/// Arguments of `init`.
#[derive(Debug)]
pub struct InitArgs {
    /// Directory to create; it must be empty or not exist
    pub out: PathBuf,
    /// A scheduler's ID and the address at which other hosts reach it; repeat for each scheduler
    pub members: Vec<(u64, String)>,
    /// A node that will run an agent; may be repeated
    pub nodes: Vec<String>,
    /// A user or program that will use the CLI or the API; may be repeated
    pub clients: Vec<String>,
}

/// Arguments of `issue`.
#[derive(Debug, Args)]
pub struct IssueArgs {
    /// Directory of the certificate authority, with ca.pem and ca.key
    #[arg(long, value_name = "DIR", default_value = LOCAL_AUTHORITY)]
    pub authority: PathBuf,
    /// Subject of the certificate
    #[command(flatten)]
    pub subject: Subject,
    /// Directory to create; it must be empty or not exist
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
    /// Address of a new scheduler; also writes its configuration file, which requires --scheduler
    #[arg(long, value_name = "HOST:PORT", requires = "member")]
    pub address: Option<String>,
    /// Address of a running scheduler, for the configuration file; may be repeated
    #[arg(long = "scheduler", value_name = "HOST:PORT")]
    pub schedulers: Vec<String>,
}

/// The subject of a certificate: exactly one of these.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Subject {
    /// Issue the certificate for the scheduler with this ID
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..=MAX_MEMBER_ID))]
    pub member: Option<u64>,
    /// Issue the certificate for this node
    #[arg(long, value_name = "NAME")]
    pub node: Option<String>,
    /// Issue the certificate for this user or program
    #[arg(long, value_name = "NAME")]
    pub client: Option<String>,
}

/// Why nothing was made.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// The arguments are wrong.
    #[error("{0}")]
    Usage(String),
    /// A file or directory cannot be written.
    #[error("{path}: cannot be written: {source}")]
    Write {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// The data of a member cannot be made.
    #[error("the data of scheduler {member}: {source}")]
    Data {
        /// The member.
        member: u64,
        /// What is wrong.
        source: Box<trainyard_replication::StartError>,
    },
    /// The group does not take this host.
    #[error("{0}")]
    Refused(String),
    /// The authority or a certificate cannot be made or read.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

pub(crate) fn parse_member(text: &str) -> Result<(u64, String), String> {
    let (id, address) = text
        .split_once('=')
        .ok_or_else(|| "must be ID=HOST:PORT, such as 1=10.0.0.1:7700".to_owned())?;
    let id = id
        .parse::<u64>()
        .ok()
        .filter(|id| (1..=MAX_MEMBER_ID).contains(id))
        .ok_or_else(|| {
            format!("{id:?} is not an ID; IDs are integers from 1 to {MAX_MEMBER_ID}")
        })?;
    check_address(address)?;
    Ok((id, address.to_owned()))
}

/// Makes an installation.
pub fn init(args: &InitArgs) -> Result<(), InitError> {
    create(args, None, |_, _| Ok(()))
}

/// Makes an installation to which `furnish` adds something, given its directory and the identity of
/// the group. Nothing is left if that fails. `site`: has an authority already.
pub fn create(
    args: &InitArgs,
    site: Option<&Site>,
    furnish: impl FnOnce(&Path, &str) -> Result<(), InitError>,
) -> Result<(), InitError> {
    check_init(args)?;
    let parent = args.out.parent().filter(|p| !p.as_os_str().is_empty());
    let parent = parent.unwrap_or_else(|| Path::new("."));
    let name = args.out.file_name().ok_or_else(|| {
        InitError::Usage(format!(
            "--out: {} is not a directory name",
            args.out.display()
        ))
    })?;
    check_free(&args.out)?;
    make_dir(parent)?;
    let mut partial_name = std::ffi::OsString::from(".");
    partial_name.push(name);
    partial_name.push(format!(".{}.partial", std::process::id()));
    let partial = parent.join(partial_name);
    create_private_dir(&partial)?;
    let made = fill(args, site, &partial).and_then(|cluster_id| {
        furnish(&partial, &cluster_id)?;
        fs::rename(&partial, &args.out).map_err(unwritable(&args.out))
    });
    if let Err(error) = made {
        // What is left holds keys that no one will use.
        let _ = fs::remove_dir_all(&partial);
        return Err(error);
    }
    outln!("{}", summary(args));
    Ok(())
}

fn check_init(args: &InitArgs) -> Result<(), InitError> {
    for (i, (id, address)) in args.members.iter().enumerate() {
        if args.members[..i]
            .iter()
            .any(|(other, at)| other == id || at == address)
        {
            return Err(InitError::Usage(format!(
                "--member {id}={address}: each scheduler needs its own ID and its own address"
            )));
        }
    }
    if args.members.len() > 9 {
        return Err(InitError::Usage(format!(
            "--member: at most 9 schedulers are allowed; {} were given",
            args.members.len()
        )));
    }
    for (i, node) in args.nodes.iter().enumerate() {
        check_node(node)?;
        if args.nodes[..i].contains(node) {
            return Err(InitError::Usage(format!("--node {node}: given twice")));
        }
    }
    for (i, client) in args.clients.iter().enumerate() {
        check_client(client)?;
        if args.clients[..i].contains(client) {
            return Err(InitError::Usage(format!("--client {client}: given twice")));
        }
    }
    Ok(())
}

fn check_node(node: &str) -> Result<(), InitError> {
    NodeName::new(node)
        .map(|_| ())
        .map_err(|e| InitError::Usage(format!("--node: {e}")))
}

fn check_client(client: &str) -> Result<(), InitError> {
    names::check_id("client", client).map_err(|e| InitError::Usage(format!("--client: {e}")))
}

/// An authority for a new group, below that of the site if it has one.
pub(crate) fn new_authority(site: Option<&Site>) -> Result<Authority, InitError> {
    let cluster_id = Authority::new_cluster_id();
    Ok(match site {
        Some(site) => site.authority(&cluster_id)?,
        None => Authority::create(&cluster_id)?,
    })
}

/// Gives the identity of the group.
fn fill(args: &InitArgs, site: Option<&Site>, out: &Path) -> Result<String, InitError> {
    let authority = new_authority(site)?;
    let addresses: Vec<String> = args.members.iter().map(|(_, a)| a.clone()).collect();
    let authority_dir = create_private_dir(&out.join("authority"))?;
    authority.save(&authority_dir)?;
    let secrets = secrets_key(&authority_dir)?;
    for (id, _) in &args.members {
        let dir = create_private_dir(&out.join("members").join(id.to_string()))?;
        save_identity(&authority, &Role::Member(*id), &dir)?;
        write_key(&dir.join("tls").join(KEY_FILE), &secrets)?;
        authority.save_key(&dir.join("tls"))?;
        write(
            &dir.join("scheduler.toml"),
            &scheduler_toml(*id, &args.members, &args.clients),
        )?;
    }
    for node in &args.nodes {
        let dir = create_private_dir(&out.join("nodes").join(node))?;
        save_identity(&authority, &Role::Node(node.clone()), &dir)?;
        write(
            &dir.join("agent.toml"),
            &agent_toml(node, &addresses, &args.clients),
        )?;
    }
    for client in &args.clients {
        let dir = create_private_dir(&out.join("clients").join(client))?;
        save_identity(&authority, &Role::Client(client.clone()), &dir)?;
        write(&dir.join("config.toml"), &client_toml(&addresses))?;
    }
    Ok(authority.cluster_id().to_owned())
}

/// Issues one certificate.
pub fn issue(args: &IssueArgs) -> Result<(), InitError> {
    for scheduler in &args.schedulers {
        check_address(scheduler).map_err(|e| InitError::Usage(format!("--scheduler: {e}")))?;
    }
    if let Some(address) = &args.address {
        check_address(address).map_err(|e| InitError::Usage(format!("--address: {e}")))?;
        if args.schedulers.is_empty() {
            return Err(InitError::Usage(
                "--address: the new scheduler needs the address of a running scheduler: add --scheduler HOST:PORT"
                    .into(),
            ));
        }
    }
    let subject = &args.subject;
    let (role, file) = match (&subject.member, &subject.node, &subject.client) {
        (Some(id), _, _) => {
            let address = args.address.as_ref();
            let file = address.map(|address| {
                let text = joining_toml(*id, address, &args.schedulers);
                ("scheduler.toml", text)
            });
            (Role::Member(*id), file)
        }
        (None, Some(node), _) => {
            check_node(node)?;
            let file = ("agent.toml", agent_toml(node, &args.schedulers, &[]));
            (Role::Node(node.clone()), Some(file))
        }
        (None, None, Some(client)) => {
            check_client(client)?;
            let file = ("config.toml", client_toml(&args.schedulers));
            (Role::Client(client.clone()), Some(file))
        }
        (None, None, None) => {
            return Err(InitError::Usage(
                "specify the subject of the certificate with --member, --node or --client".into(),
            ));
        }
    };
    check_free(&args.out)?;
    if args.authority == Path::new(LOCAL_AUTHORITY) && !args.authority.exists() {
        return Err(InitError::Usage(format!(
            "{LOCAL_AUTHORITY} cannot be read: run this command as root on a scheduler's host, or specify the certificate authority's \
             directory with --authority"
        )));
    }
    let authority = Authority::load(&args.authority)?;
    create_private_dir(&args.out)?;
    save_identity(&authority, &role, &args.out)?;
    if subject.member.is_some() {
        let secrets = secrets_key(&args.authority)?;
        write_key(&args.out.join("tls").join(KEY_FILE), &secrets)?;
        if authority.is_shared() {
            authority.save_key(&args.out.join("tls"))?;
        }
    }
    if let Some((name, text)) = file.filter(|_| !args.schedulers.is_empty()) {
        write(&args.out.join(name), &text)?;
    }
    outln!("wrote {}", args.out.display());
    if let (Some(id), Some(address)) = (subject.member, &args.address) {
        outln!(
            "next: trainyard member add {id}={address}\n\
             then copy {} to that host and run: trainyard-scheduler run --config scheduler.toml",
            args.out.display()
        );
    }
    Ok(())
}

/// The key that seals secrets, which all members have: that in the directory of the authority, or a
/// new one.
fn secrets_key(authority: &Path) -> Result<String, InitError> {
    let path = authority.join(KEY_FILE);
    if path.exists() {
        return Ok(read_key(&path, "make the directory readable by your user")?);
    }
    let key = new_key().map_err(unwritable(&path))?;
    write_key(&path, &key)?;
    Ok(key)
}

/// Lets all members of a new group open what another group has sealed.
pub fn add_secrets_key(args: &InitArgs, out: &Path, old: &str) -> Result<(), InitError> {
    let members = args.members.iter();
    let members = members.map(|(id, _)| out.join(format!("members/{id}/tls")));
    let authority = out.join("authority");
    // The first key of a file seals.
    let text = secrets_key(&authority)? + old;
    for dir in members.chain([authority]) {
        write_key(&dir.join(KEY_FILE), &text)?;
    }
    Ok(())
}

pub(crate) fn save_identity(
    authority: &Authority,
    role: &Role,
    dir: &Path,
) -> Result<(), InitError> {
    let tls = create_private_dir(&dir.join("tls"))?;
    authority.issue(role)?.save(&tls)?;
    Ok(())
}

fn scheduler_toml(id: u64, members: &[(u64, String)], clients: &[String]) -> String {
    let mut text = format!(
        "# Trainyard scheduler. Every key is explained in the manual; paths are relative to this file.\n\
         member_id = {id}\ndata_dir = \"data\"\ntls_dir = \"tls\"\n"
    );
    for (_, address) in members.iter().filter(|(member, _)| *member == id) {
        let listen = listen_at(address);
        if listen != *address {
            let _ = writeln!(text, "listen = \"{listen}\"");
        }
    }
    text.push_str(crate::config::housekeeping::NEW_SITE);
    text.push_str(crate::config::lease::NEW_SITE);
    text.push_str(crate::config::user_limits::NEW_SITE);
    text.push_str(crate::config::login::NEW_SITE);
    if !clients.is_empty() {
        // Other users have no rights until an administrator grants them.
        let _ = writeln!(text, "administrators = {}", list(clients));
    }
    for (id, address) in members {
        // Writing to a String cannot fail.
        let _ = write!(text, "\n[[members]]\nid = {id}\naddress = \"{address}\"\n");
    }
    text
}

/// The file of a scheduler that joins a cluster which runs.
fn joining_toml(id: u64, address: &str, schedulers: &[String]) -> String {
    format!(
        "# Trainyard scheduler. Every key is explained in the manual; paths are relative to this file.\n\
         member_id = {id}\nlisten = \"{}\"\njoin = {}\ndata_dir = \"data\"\ntls_dir = \"tls\"\n",
        listen_at(address),
        list(schedulers)
    )
}

fn summary(args: &InitArgs) -> String {
    let out = args.out.display();
    let mut text = format!("made {out}:\n");
    for (id, address) in &args.members {
        let _ = writeln!(
            text,
            "  members/{id}: copy to {address}, then: trainyard-scheduler run --config scheduler.toml"
        );
    }
    for node in &args.nodes {
        let _ = writeln!(
            text,
            "  nodes/{node}: copy to {node}, then: trainyard-agent run --config agent.toml"
        );
    }
    for client in &args.clients {
        let _ = writeln!(
            text,
            "  clients/{client}: copy to ~/.config/trainyard of {client}"
        );
    }
    let _ = write!(
        text,
        "  authority: keep it offline; `trainyard-scheduler issue --authority {out}/authority` issues more certificates, and its \
         {KEY_FILE} is needed to restore a backup"
    );
    text
}

fn check_free(out: &Path) -> Result<(), InitError> {
    match fs::read_dir(out) {
        Ok(mut entries) => match entries.next() {
            None => Ok(()),
            Some(_) => Err(InitError::Usage(format!(
                "--out: {} is not empty; specify a new directory, so that no key is overwritten",
                out.display()
            ))),
        },
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(unwritable(out)(source)),
    }
}

fn make_dir(path: &Path) -> Result<(), InitError> {
    fs::create_dir_all(path).map_err(unwritable(path))
}

/// Makes a directory that only its owner can enter.
pub(crate) fn create_private_dir(path: &Path) -> Result<PathBuf, InitError> {
    private_dir::create(path).map_err(unwritable(path))?;
    Ok(path.to_owned())
}

pub(crate) fn write(path: &Path, text: &str) -> Result<(), InitError> {
    fs::write(path, text).map_err(unwritable(path))
}

pub(crate) fn unwritable(path: &Path) -> impl Fn(std::io::Error) -> InitError {
    move |source| InitError::Write {
        path: path.to_owned(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Overrides};
    use trainyard_runtime::tls::Identity;

    fn args(out: &Path) -> InitArgs {
        InitArgs {
            out: out.to_owned(),
            members: vec![(1, "127.0.0.1:7701".into()), (2, "127.0.0.1:7702".into())],
            nodes: vec!["gpu-1.example".into()],
            clients: vec!["admin".into()],
        }
    }

    #[test]
    fn what_init_writes_can_be_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("new");
        init(&args(&out)).unwrap();
        let config =
            Config::load(&out.join("members/2/scheduler.toml"), &Overrides::default()).unwrap();
        assert_eq!(config.listen, "127.0.0.1:7702");
        let member = Identity::load(&config.tls_dir).unwrap();
        let node = Identity::load(&out.join("nodes/gpu-1.example/tls")).unwrap();
        assert_eq!(member.role(), &Role::Member(2));
        assert_eq!(node.role(), &Role::Node("gpu-1.example".into()));
        assert_eq!(member.cluster_id(), node.cluster_id());
        let again = init(&args(&out)).unwrap_err();
        assert!(again.to_string().contains("is not empty"), "{again}");
    }

    #[test]
    fn a_scheduler_with_a_name_does_not_listen_on_what_the_name_means_locally() {
        let first = scheduler_toml(1, &[(1, "s1:7400".into())], &[]);
        for text in [first, joining_toml(4, "s4:7400", &["s1:7400".into()])] {
            let config = Config::parse(Path::new("s.toml"), &text, &Overrides::default());
            assert_eq!(config.unwrap().listen, "0.0.0.0:7400");
        }
    }

    #[test]
    fn issue_adds_a_node_of_the_same_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("new");
        init(&args(&out)).unwrap();
        issue(&IssueArgs {
            authority: out.join("authority"),
            subject: Subject {
                member: None,
                node: Some("late".into()),
                client: None,
            },
            out: dir.path().join("late"),
            address: None,
            schedulers: vec!["127.0.0.1:7701".into()],
        })
        .unwrap();
        let late = Identity::load(&dir.path().join("late/tls")).unwrap();
        let member = Identity::load(&out.join("members/1/tls")).unwrap();
        assert_eq!(late.cluster_id(), member.cluster_id());
        assert!(dir.path().join("late/agent.toml").exists());
    }

    #[test]
    fn jobs_can_reach_the_data_of_an_agent_on_a_host_of_its_own() {
        let file = |scheduler: &str| agent_toml("gpu01", &[scheduler.to_owned()], &[]);
        let real = file("s1:7400");
        assert!(
            real.contains("data_dir = \"/var/lib/trainyard-agent\"\n"),
            "{real}"
        );
        assert!(!real.contains("address"), "{real}");
        let trial = file("127.0.0.1:7401");
        assert!(trial.contains("data_dir = \"data\"\n"), "{trial}");
    }

    #[test]
    fn wrong_arguments_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let mut twice = args(&dir.path().join("x"));
        twice.members.push((2, "127.0.0.1:9".into()));
        assert!(
            init(&twice)
                .unwrap_err()
                .to_string()
                .contains("2=127.0.0.1:9")
        );
        let mut node = args(&dir.path().join("x"));
        node.nodes.push("a/b".into());
        assert!(matches!(init(&node), Err(InitError::Usage(_))));
        assert!(!dir.path().join("x").exists());
        assert!(parse_member("1").is_err() && parse_member("0=a:1").is_err());
    }
}
