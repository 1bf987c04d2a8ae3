//! Applies what the schedulers report about certificates (revocations and trusted certificate
//! authorities) and about their own addresses.
//!
//! The latest report is saved on disk, so an agent that starts while no scheduler responds still
//! refuses the same callers, and finds schedulers that are not in its configuration.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{info, warn};
use trainyard_proto::v1::Trust;
use trainyard_runtime::client::renewal::RenewalTarget;
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::tls::{self, Gate, Live, Rules};

use crate::os::file::replace;

/// See the module.
#[derive(Debug)]
pub struct TrustState {
    gate: Gate,
    tls: Live,
    tls_dir: PathBuf,
    /// What was heard last.
    file: PathBuf,
    renewal: watch::Sender<RenewalTarget>,
    /// The newest word that is not on the disk yet.
    unkept: Mutex<Option<Trust>>,
    /// Held by who writes it there.
    keeping: Mutex<()>,
}

impl TrustState {
    /// Loads what the previous agent stored. `tls_dir` holds the certificate of `tls`.
    #[must_use]
    pub fn open(file: PathBuf, tls: Live, tls_dir: PathBuf) -> TrustState {
        let gate = Gate::default();
        let heard = std::fs::read(&file).ok();
        let mut wanted = RenewalTarget::default();
        if let Some(Ok(heard)) = heard.as_deref().map(Trust::decode) {
            gate.keep_to(rules(&heard));
            wanted.schedulers = heard.schedulers;
        }
        TrustState {
            gate,
            tls,
            tls_dir,
            file,
            renewal: watch::Sender::new(wanted),
            unkept: Mutex::default(),
            keeping: Mutex::default(),
        }
    }

    /// Admits callers.
    #[must_use]
    pub fn gate(&self) -> Gate {
        self.gate.clone()
    }

    /// Which certificate this node should have, and who gives it.
    #[must_use]
    pub fn renewal(&self) -> watch::Receiver<RenewalTarget> {
        self.renewal.subscribe()
    }

    /// Does what the leader says. Files follow on a thread for that, which the handle waits for: a
    /// slow disk must not hold up heartbeats.
    pub(crate) fn take(self: &Arc<Self>, trust: &Trust) -> JoinHandle<()> {
        let closed = self.gate.keep_to(rules(trust));
        if closed > 0 {
            warn!(
                closed,
                "closed connections whose certificates are no longer valid"
            );
        }
        let wanted = RenewalTarget {
            authority: trust.authority.clone(),
            window: std::time::Duration::from_millis(trust.renewal_window_ms),
            schedulers: trust.schedulers.clone(),
        };
        self.renewal.send_if_modified(|known| {
            let is_new = *known != wanted;
            *known = wanted;
            is_new
        });
        let older = self.unkept.lock().replace(trust.clone());
        if older.is_some() {
            // The pending write stores this value instead. A hung disk must not use up all threads.
            return spawn::spawn(async {});
        }
        let this = Arc::clone(self);
        tokio::task::spawn_blocking(move || this.follow())
    }

    /// Brings the newest word to the disk, and trusts the authorities that it names.
    fn follow(&self) {
        let _keeping = self.keeping.lock();
        let Some(trust) = self.unkept.lock().take() else {
            return;
        };
        if let Err(error) = self.keep(&trust) {
            warn!(%error, file = %self.file.display(), "cannot save the revocation list for the next start");
        }
        if trust.authorities.is_empty() || self.tls.identity().authority() == trust.authorities {
            return;
        }
        let authorities = trust.authorities.clone();
        let trusting = self
            .tls
            .keep(&self.tls_dir, |own| own.trusting(authorities));
        match trusting {
            Ok(()) => info!(
                authority = trust.authority,
                "the trusted certificate authorities have changed"
            ),
            Err(error) => {
                warn!(
                    "this node's certificate is no longer valid; join again with a new token: {error}"
                );
            }
        }
    }

    fn keep(&self, trust: &Trust) -> io::Result<()> {
        let text = trust.encode_to_vec();
        if std::fs::read(&self.file).is_ok_and(|known| known == text) {
            return Ok(());
        }
        replace(&self.file, &text)
    }
}

fn rules(trust: &Trust) -> Rules {
    let revoked = trust.revoked.iter().map(|revoked| {
        let until_s = revoked.revoke_time.map_or(i64::MAX, |time| time.seconds);
        (revoked.name.clone(), until_s)
    });
    let authorities = tls::trusted(&trust.authorities).unwrap_or_default();
    Rules {
        revoked: revoked.collect(),
        authorities: authorities.into_iter().map(|one| one.id).collect(),
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::stat::Mode;
    use trainyard_runtime::tls::{Authority, Identity, Role};

    use super::*;

    #[tokio::test]
    async fn a_disk_that_hangs_holds_up_no_heartbeat_and_the_newest_word_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (heard, tls_dir) = (dir.path().join("heard"), dir.path().join("tls"));
        let old = Authority::create("c").unwrap();
        let identity = old.issue(&Role::Node("a".into())).unwrap();
        identity.save(&tls_dir).unwrap();
        let tls = Live::new(identity).unwrap();
        let trusted = TrustState::open(heard.clone(), tls.clone(), tls_dir.clone());
        let trusted = Arc::new(trusted);
        // Reading a FIFO blocks until it has a writer.
        nix::unistd::mkfifo(&heard, Mode::S_IRWXU).unwrap();
        let new = old.successor().unwrap();
        let word = |scheduler: &str| Trust {
            authority: new.id().to_owned(),
            authorities: format!("{}{}", new.certificate(), old.certificate()),
            schedulers: vec![scheduler.to_owned()],
            ..Trust::default()
        };
        let first = trusted.take(&word("s1:7400"));
        let second = trusted.take(&word("s2:7400"));
        assert_eq!(trusted.renewal().borrow().schedulers, ["s2:7400"]);
        let disk = heard.clone();
        let healed = tokio::task::spawn_blocking(move || {
            std::fs::OpenOptions::new().write(true).open(disk).unwrap();
        });
        healed.await.unwrap();
        first.await.unwrap();
        second.await.unwrap();
        assert_eq!(tls.identity().authority(), word("").authorities);
        assert_eq!(
            Identity::load(&tls_dir).unwrap().authority(),
            word("").authorities
        );
        let kept = Trust::decode(&*std::fs::read(&heard).unwrap()).unwrap();
        assert_eq!(kept.schedulers, ["s2:7400"]);
    }
}
