//! `init` without `--out`, and `join`: set up this host as the first scheduler of an installation,
//! or as an additional one.
//!
//! The files are written where the systemd unit expects them, and the unit is started. `init`
//! prints the commands to run on further schedulers and on nodes. Neither command overwrites a key.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use prost::Message as _;
use trainyard_proto::v1::{JoinGroupRequest, JoinToken as Token, JoinTokenKind};
use trainyard_replication::store::data_dir;
use trainyard_runtime::client::join::{self, JoinError, client_toml, list, what_to_keep};
use trainyard_runtime::client::{ConfigFile, site_file};
use trainyard_runtime::outln;
use trainyard_runtime::tls::{Authority, JoinToken, Role, Site, write_key};
use trainyard_shared::text::time;
use trainyard_store::v1::{CreateJoinToken, KeptJoinToken};

use crate::admin::init::{
    InitError, create_private_dir, new_authority, save_identity, unwritable, write,
};
use crate::backup::settings_transfer::{self, ADMINISTRATOR};
use crate::config::housekeeping::NEW_SITE;
use crate::config::{check_address, listen_at};
use crate::pki::FIRST_TOKENS;
use crate::secrets::{KEY_FILE, new_key};

/// Where the unit expects the files of a scheduler.
const DIR: &str = "/etc/trainyard/scheduler";
/// And where a scheduler from there keeps its data.
const DATA: &str = "/var/lib/trainyard-scheduler";
const UNIT: &str = "trainyard-scheduler";
/// Port of the schedulers.
const PORT: u16 = 7400;
/// How long what `init` prints can be typed.
const FIRST_TOKENS_S: i64 = 24 * 3600;
/// Hosts that it is for.
const FIRST_HOSTS: u32 = 1000;
/// Schedulers that it is for: five are more than enough.
const FIRST_MEMBERS: u32 = 4;

/// The address and the directory of this scheduler.
#[derive(Debug, Args)]
pub struct HostArgs {
    /// Address at which other hosts reach this scheduler [default: the host's name, port 7400]
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<String>,
    /// Directory for the scheduler's files
    #[arg(long, value_name = "DIR", default_value = DIR)]
    pub dir: PathBuf,
}

/// Arguments of `join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Address of a running scheduler; may be repeated
    #[arg(long = "scheduler", value_name = "HOST:PORT", required = true)]
    schedulers: Vec<String>,
    /// Join token, as printed by `trainyard-scheduler init` or `trainyard member token create`
    #[arg(
        long,
        value_name = "TOKEN",
        env = "TRAINYARD_JOIN_TOKEN",
        hide_env_values = true
    )]
    token: JoinToken,
    #[command(flatten)]
    place: HostArgs,
}

impl HostArgs {
    /// Where everybody reaches the scheduler.
    pub(crate) fn address(&self) -> Result<String, InitError> {
        let address = match &self.listen {
            Some(address) => address.clone(),
            None => {
                let name = nix::unistd::gethostname().ok();
                let name = name.and_then(|name| name.into_string().ok());
                format!("{}:{PORT}", name.unwrap_or_default())
            }
        };
        check_address(&address).map_err(|why| InitError::Usage(format!("--listen: {why}")))?;
        Ok(address)
    }

    /// Refuses a place that has the settings or the data of a scheduler, and names all that is in
    /// the way.
    fn check_free(&self) -> Result<(), InitError> {
        let data = self.data_dir();
        let names = ["scheduler.toml", "tls/cert.pem"];
        let has_files = names.iter().any(|name| self.dir.join(name).exists());
        let files = has_files.then(|| self.dir.display().to_string());
        let moves_along = has_files && data.starts_with(&self.dir);
        // Only its contents: the directory may be a mount point.
        let data = (!moves_along && !data_dir::is_unused(&data))
            .then(|| format!("everything in {}", data.display()));
        let in_the_way: Vec<String> = files.into_iter().chain(data).collect();
        if in_the_way.is_empty() {
            return Ok(());
        }
        Err(InitError::Usage(format!(
            "this host has a scheduler, or had one: to replace it, stop it, move {} away, and run this command again; or specify \
             another directory with --dir",
            in_the_way.join(" and ")
        )))
    }

    fn is_default(&self) -> bool {
        self.dir == Path::new(DIR)
    }

    /// Where the scheduler keeps its data.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.join(self.data_setting())
    }

    fn data_setting(&self) -> &'static str {
        if self.is_default() { DATA } else { "data" }
    }

    /// The beginning of the configuration file.
    pub(crate) fn settings(&self, id: u64, address: &str) -> String {
        let data = self.data_setting();
        format!(
            "# Trainyard scheduler. Every key is explained in the manual; paths are relative to this file.\n\
             member_id = {id}\nlisten = \"{}\"\ndata_dir = \"{data}\"\ntls_dir = \"tls\"\n",
            listen_at(address)
        )
    }

    /// Starts the unit, or says what to type instead.
    pub(crate) fn start(&self) -> String {
        if self.is_default() && join::start_unit(UNIT) {
            return format!("{UNIT} is running, and starts at boot");
        }
        let file = self.dir.join("scheduler.toml");
        format!(
            "start it: trainyard-scheduler run --config {}",
            file.display()
        )
    }
}

/// Makes a group whose first scheduler is on this host. `site`: has an authority already.
///
/// # Errors
/// There is a scheduler already, or the files cannot be written.
pub fn init_host(place: &HostArgs, site: Option<&Site>) -> Result<(), InitError> {
    let address = place.address()?;
    place.check_free()?;
    let authority = new_authority(site)?;
    create_private_dir(&place.dir)?;
    let tls = place.dir.join("tls");
    save_identity(&authority, &Role::Member(1), &place.dir)?;
    authority.save_key(&tls)?;
    write_key(&tls.join(KEY_FILE), &new_key().map_err(unwritable(&tls))?)?;
    let (hosts, kept) = first_token(&authority, JoinTokenKind::Node, FIRST_HOSTS)?;
    let mut first = kept.encode_length_delimited_to_vec();
    let (members, kept) = first_token(&authority, JoinTokenKind::Member, FIRST_MEMBERS)?;
    first.extend(kept.encode_length_delimited_to_vec());
    std::fs::write(tls.join(FIRST_TOKENS), first).map_err(unwritable(&tls))?;
    let client = create_client_files(
        place,
        &authority,
        ADMINISTRATOR,
        std::slice::from_ref(&address),
    )?;
    let settings = format!(
        "{}{NEW_SITE}{}{}{}administrators = [\"{ADMINISTRATOR}\"]\n\n[[members]]\nid = 1\naddress = \"{address}\"\n",
        place.settings(1, &address),
        crate::config::lease::NEW_SITE,
        crate::config::login::NEW_SITE,
        crate::config::user_limits::NEW_SITE
    );
    // The last one: a scheduler that is half made does not start.
    write(&place.dir.join("scheduler.toml"), &settings)?;
    outln!(
        "created {}; {}\n{client}\n{}\n\nTo add schedulers, run this as root on each host (three schedulers tolerate the loss of \
         one):\n  trainyard-scheduler join --scheduler {address} --token {}\nTo add hosts that run jobs, run this as root on each \
         host:\n  trainyard-agent join --scheduler {address} --token {}\n\nBoth tokens are valid for 24 hours; `trainyard member token \
         create` and `trainyard node token create` create new ones.",
        place.dir.display(),
        place.start(),
        what_to_keep(&tls.join(KEY_FILE).display().to_string()),
        members.value(),
        hosts.value(),
    );
    Ok(())
}

/// A join token for the first hosts, and its record for the log.
fn first_token(
    authority: &Authority,
    kind: JoinTokenKind,
    uses: u32,
) -> Result<(JoinToken, CreateJoinToken), InitError> {
    let value = JoinToken::generate(authority.fingerprint()?);
    let value = value.map_err(|error| InitError::Usage(error.to_string()))?;
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let now_s = i64::try_from(since.unwrap_or_default().as_secs()).unwrap_or_default();
    let token = Token {
        name: value.name(),
        kind: kind.into(),
        uses,
        expire_time: Some(time::from_seconds(now_s + FIRST_TOKENS_S)),
        ..Token::default()
    };
    let kept = CreateJoinToken {
        token: Some(KeptJoinToken {
            token: Some(token),
            hash: value.hash().to_vec(),
            ..KeptJoinToken::default()
        }),
    };
    Ok((value, kept))
}

/// Creates an administrator's client files in the command's default directory, unless that is in
/// use. Returns a sentence that says where they are.
pub(crate) fn create_client_files(
    place: &HostArgs,
    authority: &Authority,
    name: &str,
    schedulers: &[String],
) -> Result<String, InitError> {
    let home = ConfigFile::default_path().filter(|path| place.is_default() && !path.exists());
    let file = home.unwrap_or_else(|| place.dir.join("client/config.toml"));
    let dir = file.parent().unwrap_or(&place.dir);
    create_private_dir(dir)?;
    save_identity(authority, &Role::Client(name.to_owned()), dir)?;
    write(&file, &client_toml(schedulers))?;
    if place.is_default() {
        let site = Path::new(site_file::DIR);
        site_file::open_directory(site)
            .and_then(|()| site_file::write(site, schedulers, authority.certificate(), None))
            .map_err(unwritable(site))?;
    }
    Ok(format!(
        "the `trainyard` command acts as the administrator {name}, using {}",
        file.display()
    ))
}

/// Makes this host a further scheduler of a group that runs.
///
/// # Errors
/// There is a scheduler already, the group does not take this one, or the files cannot be written.
pub async fn join(args: &JoinArgs) -> Result<(), InitError> {
    let place = &args.place;
    let address = place.address()?;
    place.check_free()?;
    let tls = place.dir.join("tls");
    let request = JoinGroupRequest {
        address: address.clone(),
        ..JoinGroupRequest::default()
    };
    let say =
        |why: &str| eprintln!("waiting, because only one scheduler can join at a time: {why}");
    let joined = join::join_in_turn(&args.schedulers, &args.token, &tls, request, say).await;
    let (_, answer) = joined.map_err(|error| match error {
        JoinError::Tls(error) => InitError::Tls(error),
        error @ JoinError::Address(_) => InitError::Usage(error.to_string()),
        error => InitError::Refused(error.to_string()),
    })?;
    let chain = answer.authority_chain.clone();
    let authority = Authority::parse(&answer.authority, chain, &answer.authority_key)?;
    authority.save_key(&tls)?;
    if !answer.secrets_key.is_empty() {
        write_key(&tls.join(KEY_FILE), &answer.secrets_key)?;
    }
    let others: Vec<String> = answer
        .schedulers
        .into_iter()
        .filter(|other| *other != address)
        .collect();
    let id = answer.member_id;
    let copied = answer.settings.unwrap_or_default();
    let (table, notes) = settings_transfer::install(&copied, &place.dir, &listen_at(&address))?;
    let all = [others.as_slice(), std::slice::from_ref(&address)].concat();
    let client = create_client_files(place, &authority, &copied.administrator, &all)?;
    let head = place.settings(id, &address);
    let settings = format!("{head}join = {}\n{table}", list(&others));
    // It may contain tokens.
    write_key(&place.dir.join("scheduler.toml"), &settings)?;
    outln!(
        "this host is scheduler {id} at {address}; {}\nit votes as soon as it has caught up: `trainyard member list` shows the progress\n{client}",
        place.start()
    );
    if others.len() == 1 {
        outln!("note: with two schedulers, the site stops when either of them does; add a third");
    }
    for note in notes {
        outln!("note: {note}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Overrides};

    #[test]
    fn a_scheduler_with_a_name_listens_everywhere() {
        assert_eq!(listen_at("s1:7400"), "0.0.0.0:7400");
        for own in ["10.0.0.1:7400", "[fd00::1]:7400", "localhost:1"] {
            assert_eq!(listen_at(own), own);
        }
    }

    #[test]
    fn init_creates_a_complete_scheduler_and_never_overwrites_one() {
        let dir = tempfile::tempdir().unwrap();
        let place = HostArgs {
            listen: Some("127.0.0.1:7411".into()),
            dir: dir.path().join("scheduler"),
        };
        init_host(&place, None).unwrap();
        let file = place.dir.join("scheduler.toml");
        let config = Config::load(&file, &Overrides::default()).unwrap();
        assert_eq!(config.members[0].address, "127.0.0.1:7411");
        assert!(Authority::load(&config.tls_dir).is_ok(), "it can issue");
        let client = ConfigFile::load(&place.dir.join("client/config.toml")).unwrap();
        assert!(client.client_config().is_ok());
        let again = init_host(&place, None).unwrap_err().to_string();
        assert!(again.contains("this host has a scheduler"), "{again}");
    }

    #[test]
    fn the_data_of_an_earlier_scheduler_is_in_the_way() {
        let dir = tempfile::tempdir().unwrap();
        let place = HostArgs {
            listen: None,
            dir: dir.path().to_owned(),
        };
        let data = place.data_dir();
        std::fs::create_dir(&data).unwrap();
        place.check_free().unwrap();
        data_dir::join(&data, "site", 3, Default::default()).unwrap();
        let said = place.check_free().unwrap_err().to_string();
        let advice = format!("move everything in {} away", data.display());
        assert!(said.contains(&advice), "{said}");
    }
}
