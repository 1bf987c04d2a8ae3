//! Reports the groups of the users who have signed in here, so that a user who leaves a group loses
//! its roles without a new sign-in.
//!
//! An agent that runs jobs does this only after a first sign-in, and stops when its host is no
//! longer trusted. An agent without a session also learns here of new schedulers and certificate
//! authorities.
//!
//! A sign-in looks up only the account's groups. A recorded group that is missing is looked up by
//! name, to tell a user who left from a directory outage. The periodic report looks up groups that
//! have members, and 200 groups in turn for their gids.

use std::sync::Arc;
use std::time::Duration;

use tracing::warn;
use trainyard_proto::v1::{HostAccount, SyncAccountsRequest, SyncAccountsResponse};

use super::SignIn;
use super::accounts::Wanted;
use super::cache::Refusal;

const INTERVAL: Duration = Duration::from_secs(30);
/// Accounts in one lookup and one request.
const BATCH: usize = 100;

/// Runs until the daemon stops.
pub(super) async fn run(sign_in: Arc<SignIn>) {
    let marker = sign_in.parts.dirs.vouched_file();
    let mut is_active = !sign_in.has_session || marker.exists();
    let mut last_error = None;
    loop {
        if !is_active {
            sign_in.vouched.notified().await;
            let _ = std::fs::write(&marker, "");
        }
        let synced = sync(&sign_in).await;
        is_active = !sign_in.has_session || synced != Ok(false);
        let error = synced.err().map(|refusal| refusal.message);
        if let Some(error) = error.as_ref().filter(|_| last_error.is_none()) {
            warn!("cannot report the groups of users; retrying: {error}");
        }
        last_error = error;
        if is_active {
            tokio::time::sleep(INTERVAL).await
        } else {
            drop(std::fs::remove_file(&marker))
        }
    }
}

/// Returns whether the host is trusted.
async fn sync(sign_in: &SignIn) -> Result<bool, Refusal> {
    let wanted = report(sign_in, Vec::new()).await?;
    if let Some(trust) = wanted.trust.as_ref().filter(|_| !sign_in.has_session) {
        drop(sign_in.parts.trusted.take(trust));
    }
    let groups = sign_in.refresh_role_groups(&wanted).await;
    for names in wanted.users.chunks(BATCH) {
        let mut accounts = sign_in
            .look_up(Wanted::Names(names.to_vec()), groups.clone())
            .await?;
        accounts.retain(|account| !account.unconfirmed);
        report(sign_in, accounts).await?;
    }
    Ok(wanted.trusted)
}

async fn report(
    sign_in: &SignIn,
    accounts: Vec<HostAccount>,
) -> Result<SyncAccountsResponse, Refusal> {
    let request = SyncAccountsRequest { accounts };
    let response = sign_in.call(|mut stub| {
        let request = request.clone();
        async move { stub.sync_accounts(request).await }
    });
    response.await
}
