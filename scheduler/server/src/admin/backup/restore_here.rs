//! `restore --here`: makes this host the only scheduler of the site in a backup, with the same
//! certificate authority, keys and settings.
//!
//! The lost schedulers kept working after the backup, so three things must hold:
//!
//! - Agents refuse terms and epochs below those that they have seen. The log restarts at a position
//!   taken from the clock, far above any that the site or an earlier restore has reached. If an
//!   earlier restore had a clock that was ahead, the replaced data or `--above-term` gives the
//!   position.
//! - A lost scheduler may come back. The restored scheduler is a new Raft node, and tells all
//!   earlier ones that they were removed.
//! - Jobs from the backup may be running anywhere. They do not start until the leader's recovery
//!   loop has finished.

use std::fs;
use std::net::{TcpListener, ToSocketAddrs as _};
use std::path::PathBuf;

use prost_types::Timestamp;
use trainyard_core::State;
use trainyard_core::levels::{self, Level};
use trainyard_proto::v1::SiteSettings;
use trainyard_replication::store::data_dir;
use trainyard_replication::{Options, seed_successor};
use trainyard_runtime::tls::{AUTHORITY_KEY_FILE, Authority, Identity, Live, Role, write_key};
use trainyard_shared::text::time;
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{BackupSite, RaiseFeatureLevel, StartRecovery};

use super::restore_new::{RestoreError, data_error, lose_all_nodes};
use crate::admin::init::{InitError, create_private_dir};
use crate::admin::setup::{HostArgs, create_client_files};
use crate::backup::settings_transfer;
use crate::backup::{file, keys};
use crate::config::{Config, Overrides, listen_at};
use crate::peers;
use crate::replica::clock::Clock;
use crate::replica::feature_level;
use crate::rpc::channels::Channels;
use crate::secrets::{DecryptError, KEY_FILE, Keyring};

/// Log entries that each second since 1970 stands for: more than a site writes on average. Raft ids
/// leave 48 bits for an index.
const ENTRIES_PER_S: u64 = 1 << 14;
/// Log entries that a site may have written beyond a position that is known of it.
const UNKNOWN_ENTRIES: u64 = 1 << 30;
/// Largest value of `--above-term`: half of the indexes remain.
pub const MAX_TERM: u64 = 1 << 47;
/// How far this host's clock may be behind the time of the backup.
const CLOCK_SLACK_S: i64 = 60;

/// Arguments of `restore --here`.
#[derive(Debug)]
pub struct RecoverArgs {
    /// The backup.
    pub file: PathBuf,
    /// The `secrets.pem` of the site. `None`: the one in the scheduler's directory.
    pub secrets_key: Option<PathBuf>,
    /// Where the scheduler is set up.
    pub place: HostArgs,
    /// Set aside the files of a stopped scheduler that are there.
    pub replace: bool,
    /// For how long all schedulers have certainly been down, in milliseconds.
    pub down_for_ms: u64,
    /// A term that agents have seen; 0: none is known.
    pub above_term: u64,
}

/// Restores the site on this host and starts its scheduler. Returns what the administrator must
/// know.
///
/// # Errors
/// The backup or its key cannot be used, a scheduler of the site still runs, or the files cannot be
/// written.
pub async fn recover(args: &RecoverArgs) -> Result<String, RestoreError> {
    let (header, state, hash) = file::read_with(&args.file, keys::hash)?;
    let site = open(args, &header.sealed_site, &hash)?;
    let (taken, now) = (header.time.unwrap_or_default(), Clock::default().now());
    if now.seconds < taken.seconds.saturating_sub(CLOCK_SLACK_S) {
        return Err(usage(format!(
            "this host's clock shows {}, but the backup is from {}: set the clock first",
            time::readable(&now),
            time::readable(&taken)
        )));
    }
    let place = &args.place;
    let address = address(place, &site.addresses)?;
    let (authority, identity) = credentials(&site).map_err(InitError::from)?;
    check_all_down(&site, identity.clone()).await?;
    let (mut said, replaced) = make_room(args, identity.cluster_id())?;
    let (settings, notes) = write_files(place, &site, &address, state.site_settings())?;
    let path = place.dir.join("scheduler.toml");
    let config = Config::parse(&path, &settings, &Overrides::default());
    let config = config.map_err(|error| usage(error.to_string()))?;

    let age_ms = u64::try_from(now.seconds - taken.seconds).unwrap_or_default() * 1000;
    let position = position(&now, (state.index(), age_ms), replaced.max(args.above_term));
    let (state, jobs) = settle(
        state,
        &config,
        (position, taken),
        (age_ms, args.down_for_ms),
    );
    let options = Options::new(
        &config.data_dir,
        identity.cluster_id(),
        site.member_id,
        Vec::new(),
    );
    let snapshot = state.to_snapshot().into();
    seed_successor(&options, &address, (state.index(), position), snapshot)
        .map_err(data_error(site.member_id))?;
    if let Some(authority) = &authority {
        let name = site.settings.as_ref().map_or("", |it| &it.administrator);
        said.push(create_client_files(
            place,
            authority,
            name,
            std::slice::from_ref(&address),
        )?);
    }
    // Last, so that a scheduler that is half restored does not start.
    write_key(&path, &settings).map_err(InitError::from)?;

    let first = format!(
        "restored the site as of {}: this host is scheduler {} at {address}; {}",
        time::readable(&taken),
        site.member_id,
        place.start()
    );
    said.insert(0, first);
    said.extend([reachability(&address, &site.addresses), jobs]);
    said.extend(notes.iter().map(|note| format!("note: {note}")));
    said.push(
        "changes since the backup are lost: repeat any revocation of certificates, tokens and roles. Do not start the old schedulers \
         again; add new ones with `trainyard member token create`"
            .to_owned(),
    );
    Ok(said.join("\n"))
}

/// Where the log restarts: above what the site can have reached since the backup at `index`, and
/// above the position `seen`.
fn position(now: &Timestamp, (index, age_ms): (u64, u64), seen: u64) -> u64 {
    let entries = |ms: u64| ms.saturating_add(1000).saturating_mul(ENTRIES_PER_S) / 1000;
    let now_ms = now.seconds.saturating_mul(1000) + i64::from(now.nanos / 1_000_000);
    let by_clock = entries(u64::try_from(now_ms).unwrap_or_default());
    let position = by_clock.max(index.saturating_add(entries(age_ms)));
    // Only then, because a position ahead of the clock is an obstacle for the next restore on a new
    // host.
    if seen >= position {
        return seen.saturating_add(UNKNOWN_ENTRIES);
    }
    position
}

fn open(args: &RecoverArgs, sealed: &[u8], hash: &[u8]) -> Result<BackupSite, RestoreError> {
    let file = args.file.display();
    if sealed.is_empty() {
        return Err(usage(format!(
            "{file} contains no keys, because an older release or a scheduler without {KEY_FILE} wrote it: restore it with `--out DIR \
             --member 1=HOST:PORT` instead of --here"
        )));
    }
    let local = Some(args.place.dir.join("tls").join(KEY_FILE)).filter(|path| path.exists());
    let Some(key) = args.secrets_key.clone().or(local) else {
        return Err(usage(format!(
            "the keys in {file} are encrypted: specify your copy of the schedulers' {KEY_FILE} with --secrets-key FILE. If that file \
             is lost, restore with --out instead of --here, and issue new certificates to all hosts and users"
        )));
    };
    keys::open(&Keyring::read(&key)?, sealed, hash).map_err(|unopened| match unopened {
        DecryptError::OtherKey => usage(format!(
            "{} does not decrypt {file}: use --secrets-key to specify the {KEY_FILE} that the schedulers had at the time of the backup",
            key.display()
        )),
        DecryptError::Damaged => RestoreError::File(file::BackupError::Damaged {
            path: args.file.clone(),
            why: "it was changed after it was written".to_owned(),
        }),
    })
}

/// Prefers an address that hosts and users already know.
fn address(place: &HostArgs, known: &[String]) -> Result<String, InitError> {
    let fallback = place.address()?;
    if place.listen.is_some() {
        return Ok(fallback);
    }
    let host = |address: &str| address.rsplit_once(':').unwrap_or_default().0.to_owned();
    let is_here = |address: &&String| {
        let mut resolved = address.to_socket_addrs().into_iter().flatten();
        host(address) == host(&fallback)
            || resolved.any(|at| TcpListener::bind((at.ip(), 0)).is_ok())
    };
    // With the same port, a DNS change is enough to reach this host.
    let port = known.first().and_then(|address| address.rsplit_once(':'));
    let same_port = port.map(|(_, port)| format!("{}:{port}", host(&fallback)));
    let found = known.iter().find(is_here).cloned();
    Ok(found.or(same_port).unwrap_or(fallback))
}

fn reachability(address: &str, known: &[String]) -> String {
    if known.iter().any(|known| known == address) {
        return "hosts and users know this address, and their certificates and tokens stay valid"
            .to_owned();
    }
    format!(
        "action needed: hosts and users look for the schedulers at {}, not at {address}. Point one of those names or addresses at this \
         host, or add {address} to `schedulers` in each agent.toml (and restart the agent) and to `servers` in each user's config.toml. \
         Their certificates and tokens stay valid",
        known.join(", ")
    )
}

/// The authority, if the scheduler had its key, and a valid certificate of the scheduler.
fn credentials(
    site: &BackupSite,
) -> Result<(Option<Authority>, Identity), trainyard_runtime::tls::TlsError> {
    let file = |name: &str| site.tls_files.get(name).cloned().unwrap_or_default();
    let Some(key) = site.tls_files.get(AUTHORITY_KEY_FILE) else {
        let identity = Identity::new(file("ca.pem"), file("cert.pem"), file("key.pem"))?;
        return Ok((None, identity));
    };
    let authority = Authority::parse(&file("ca.pem"), file("chain.pem"), key)?;
    let identity = authority.issue(&Role::Member(site.member_id))?;
    Ok((Some(authority), identity))
}

/// Two groups with one authority would both run the site's jobs.
async fn check_all_down(site: &BackupSite, identity: Identity) -> Result<(), InitError> {
    let channels = Channels::new(Live::new(identity)?);
    match peers::first_reachable(&channels, &site.addresses).await {
        None => Ok(()),
        Some(address) => Err(InitError::Refused(format!(
            "the scheduler at {address} is still running: stop all schedulers of the site first (`systemctl disable --now \
             trainyard-scheduler`), or, if a majority of them works, add this host with `trainyard-scheduler join`"
        ))),
    }
}

/// Refuses a place that has a scheduler, or sets its files aside. Returns where they are now, and
/// the highest term or index in them.
fn make_room(args: &RecoverArgs, cluster_id: &str) -> Result<(Vec<String>, u64), InitError> {
    let (dir, data) = (&args.place.dir, args.place.data_dir());
    let names = ["scheduler.toml", "tls"];
    let present = names.iter().filter(|name| dir.join(name).exists());
    let present: Vec<_> = present.collect();
    let has_data = !data_dir::is_unused(&data);
    let has_files = dir.join("scheduler.toml").exists() || dir.join("tls/cert.pem").exists();
    if (has_files || has_data) && !args.replace {
        return Err(InitError::Usage(format!(
            "{} contains the files of a scheduler: add --replace to move them aside, or specify another directory with --dir",
            if has_files { dir } else { &data }.display()
        )));
    }
    let (mut said, mut reached) = (Vec::new(), 0);
    if has_data {
        let aside = data_dir::set_aside(&data).map_err(|e| InitError::Refused(e.to_string()))?;
        // The backup may have a lower level. The file does not exist at the first one.
        let _ = fs::rename(
            data.join(feature_level::NAME),
            aside.join(feature_level::NAME),
        );
        said.push(format!("the earlier data is in {}", aside.display()));
        match data_dir::highest_position(&aside, cluster_id) {
            Ok(position) => reached = position,
            // Damaged data is a usual reason for a restore.
            Err(_) => said.push(
                "note: that data cannot be read. If agents log `term ... is below ...`, restore again with --above-term".to_owned(),
            ),
        }
    }
    if has_files {
        let mut asides = (1..=u32::MAX).map(|number| dir.join(format!("set-aside-{number}")));
        let aside = create_private_dir(&asides.find(|path| !path.exists()).unwrap_or_default())?;
        for name in present {
            let path = dir.join(name);
            fs::rename(&path, aside.join(name))
                .map_err(|source| InitError::Write { path, source })?;
        }
        said.push(format!(
            "the earlier settings and keys are in {}",
            aside.display()
        ));
    }
    Ok((said, reached))
}

/// Writes the keys. Returns the text of the configuration file, and notes on settings that were
/// adapted.
fn write_files(
    place: &HostArgs,
    site: &BackupSite,
    address: &str,
    in_force: Option<SiteSettings>,
) -> Result<(String, Vec<String>), InitError> {
    let tls = create_private_dir(&place.dir.join("tls"))?;
    for name in keys::TLS_FILES {
        if let Some(text) = site.tls_files.get(name) {
            write_key(&tls.join(name), text)?;
        }
    }
    let settings = site.settings.clone().unwrap_or_default();
    let (mut table, mut notes) =
        settings_transfer::install(&settings, &place.dir, &listen_at(address))?;
    if let Some(in_force) = &in_force {
        notes.extend(settings_transfer::keep_in_force(
            &mut table, &place.dir, in_force,
        ));
    }
    let id = site.member_id;
    let head = place.settings(id, address);
    let text = format!("{head}{table}\n[[members]]\nid = {id}\naddress = \"{address}\"\n");
    Ok((text, notes))
}

/// Moves the state to `position` in the log and starts the recovery. Also returns what happens to
/// the jobs.
fn settle(
    mut state: State,
    config: &Config,
    (position, taken): (u64, Timestamp),
    (age_ms, down_for_ms): (u64, u64),
) -> (State, String) {
    let lease = state.lease_times(config.lease);
    let lease_ms = (lease.lease_ms + lease.fence_ms).max(state.earlier_lease_ms());
    // The scheduler that wrote the backup was running then.
    let wait_ms = lease_ms.saturating_sub(down_for_ms.min(age_ms));
    let level = Level::FLOOR.number();
    let raise = Kind::RaiseFeatureLevel(RaiseFeatureLevel { level });
    state.apply(position, &levels::command(raise, taken));
    // Attempts from an older backup would be charged, and held to their time limits, for hours in
    // which they may not have run. With witnesses, they have probably kept running.
    let running = if state.has_witnesses() {
        "jobs that were running at the time of the backup continue if their nodes still run them, and are queued again otherwise"
    } else if age_ms > lease_ms {
        lose_all_nodes(&mut state, position + 1, taken);
        "jobs that were running at the time of the backup are queued again"
    } else {
        "jobs that were running at the time of the backup continue if their agents reach this scheduler before their leases \
         expire, and are queued again otherwise"
    };
    let start = Kind::StartRecovery(StartRecovery { wait_ms });
    state.apply(position + 2, &levels::command(start, taken));
    let when = if state.has_witnesses() {
        "once all nodes have connected and a lease has passed".to_owned()
    } else {
        format!("after {} s", wait_ms.div_ceil(1000))
    };
    let said = format!(
        "{running}. Queued jobs from the backup start {when}, when they can no longer be running on a node; new jobs start immediately"
    );
    (state, said)
}

fn usage(text: String) -> RestoreError {
    RestoreError::Init(InitError::Usage(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_restarts_above_all_that_is_known_and_otherwise_follows_the_clock() {
        let now = Timestamp {
            seconds: 1_800_000_000,
            nanos: 0,
        };
        let by_clock = position(&now, (500, 60_000), 0);
        assert_eq!(position(&now, (500, 60_000), by_clock - 1), by_clock);
        let ahead = by_clock + 86_400 * ENTRIES_PER_S;
        assert!(position(&now, (500, 60_000), ahead) > ahead + 1_000_000);
        // The site kept writing for a minute after a backup that was ahead of the clock.
        assert!(position(&now, (ahead, 60_000), 0) > ahead + 60 * ENTRIES_PER_S);
    }
}
