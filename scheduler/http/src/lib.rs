//! Code shared by the pages and protocols on a scheduler's HTTP port: identifying the user, and
//! sending gRPC requests on that user's behalf.
//!
//! Everything served over HTTP is a translation of the gRPC services, which make all decisions.
//! This crate keeps no sessions, so any scheduler can respond.

mod cache;
mod schedulers;

use std::fmt;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

use ring::hmac;
use ring::rand::SystemRandom;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

pub use cache::Cache;
pub use schedulers::{Scheduler, Schedulers};

/// Metadata by which a member names the user for whom it calls. It is believed from members only.
pub const USER: &str = "trainyard-user";

/// Metadata by which a member names the address for which it calls. It is believed from members
/// only.
pub const ADDRESS: &str = "trainyard-address";

tokio::task_local! {
    static CALLER: IpAddr;
}

/// Answers a request that came from this address, which all calls carry that are made for it.
pub async fn answer<F: Future>(from: IpAddr, answer: F) -> F::Output {
    CALLER.scope(from.to_canonical(), answer).await
}

/// Where the request came from that this task answers.
#[must_use]
pub fn caller_address() -> Option<IpAddr> {
    CALLER.try_with(|from| *from).ok()
}

/// Finds out whose a token is.
pub trait SignIn: Send + Sync + 'static {
    /// The name of the user to whom this API token belongs, or UNAUTHENTICATED with the reason.
    fn user<'a>(
        &'a self,
        token: &'a str,
    ) -> Pin<Box<dyn Future<Output = Result<String, Status>> + Send + 'a>>;

    /// As [`SignIn::user`], for the dashboard's cookie: also accepts a session.
    fn visitor<'a>(
        &'a self,
        cookie: &'a str,
    ) -> Pin<Box<dyn Future<Output = Result<String, Status>> + Send + 'a>> {
        self.user(cookie)
    }

    /// The value of a new dashboard session for this API token. `None`: no session can be made.
    fn session(&self, _token: &str) -> Option<String> {
        None
    }

    /// Adds a refusal to the audit trail, if there is one. `user` is empty if the caller is
    /// unknown.
    fn refused(&self, _user: &str, _action: &str, _status: &Status) {}
}

/// The schedulers as the HTTP port sees them.
#[derive(Clone)]
pub struct Site {
    channel: Channel,
    sign_in: Arc<dyn SignIn>,
    schedulers: Option<Arc<dyn Schedulers>>,
    /// Key of request ids. `None`: the system gave no random bytes.
    key: Option<hmac::Key>,
}

impl fmt::Debug for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Site").finish_non_exhaustive()
    }
}

impl Site {
    /// `channel` leads to the services of this member, as a member.
    pub fn new(channel: Channel, sign_in: Arc<dyn SignIn>) -> Self {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).ok();
        Self {
            channel,
            sign_in,
            schedulers: None,
            key,
        }
    }

    /// Uses a key that all schedulers have for request ids. Without it, only this process
    /// recognizes a repeated request.
    #[must_use]
    pub fn with_key(self, key: &[u8]) -> Self {
        let key = Some(hmac::Key::new(hmac::HMAC_SHA256, key));
        Self { key, ..self }
    }

    /// Lets pages tell which schedulers respond.
    #[must_use]
    pub fn with_schedulers(self, schedulers: Arc<dyn Schedulers>) -> Self {
        let schedulers = Some(schedulers);
        Self { schedulers, ..self }
    }

    /// The schedulers of the installation. Empty while they are unknown.
    pub async fn schedulers(&self) -> Vec<Scheduler> {
        match &self.schedulers {
            Some(schedulers) => schedulers.current().await,
            None => Vec::new(),
        }
    }

    /// The request id for a request with this content. Ids are stored in the log and in backups,
    /// and requests contain secrets, so it is a keyed hash: a guessed secret cannot be checked
    /// against it.
    #[must_use]
    pub fn request_id(&self, parts: &[&str]) -> String {
        let Some(key) = &self.key else {
            return String::new();
        };
        let mut context = hmac::Context::with_key(key);
        for part in parts {
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part.as_bytes());
        }
        hex::encode(context.sign())
    }

    /// The services, for a visitor who has not signed in. The schedulers take these calls for their
    /// own, so use them only for methods that need no credentials.
    #[must_use]
    pub fn anonymous_calls(&self) -> InterceptedService<Channel, FromAddress> {
        let address = caller_address().and_then(|from| from.to_string().parse().ok());
        InterceptedService::new(self.channel.clone(), FromAddress(address))
    }

    /// Records a request that is refused without a gRPC call; the services record the others.
    /// `user` is empty if the caller is unknown.
    pub fn refused(&self, user: &str, action: &str, status: &Status) {
        self.sign_in.refused(user, action, status);
    }

    /// The user to whom this API token belongs.
    ///
    /// # Errors
    /// UNAUTHENTICATED with the reason.
    pub async fn sign_in(&self, token: &str) -> Result<User, Status> {
        self.user(self.sign_in.user(token).await?, token)
    }

    /// Exchanges an API token for a short session, which only [`Site::visitor`] accepts.
    ///
    /// # Errors
    /// UNAUTHENTICATED with the reason.
    pub async fn start_session(&self, token: &str) -> Result<String, Status> {
        self.sign_in.user(token).await?;
        let session = self.sign_in.session(token);
        session.ok_or_else(|| Status::internal("this scheduler has no key for sessions"))
    }

    /// The user of the dashboard's cookie.
    ///
    /// # Errors
    /// UNAUTHENTICATED with the reason.
    pub async fn visitor(&self, cookie: &str) -> Result<User, Status> {
        self.user(self.sign_in.visitor(cookie).await?, cookie)
    }

    fn user(&self, name: String, token: &str) -> Result<User, Status> {
        let header = name
            .parse()
            .map_err(|_| Status::internal("the user name is not a valid header value (a bug)"))?;
        let mut bearer: MetadataValue<Ascii> = format!("Bearer {token}")
            .parse()
            .map_err(|_| Status::internal("the API token is not a valid header value (a bug)"))?;
        bearer.set_sensitive(true);
        let identity = OnBehalfOf {
            user: header,
            bearer,
            address: caller_address().and_then(|from| from.to_string().parse().ok()),
        };
        let calls = Calls(InterceptedService::new(self.channel.clone(), identity));
        Ok(User { name, calls })
    }
}

/// The gRPC services of the schedulers. Requests are sent in the name of a user.
#[derive(Debug, Clone)]
pub struct Calls(UserChannel);

type UserChannel = InterceptedService<Channel, OnBehalfOf>;

macro_rules! clients {
    ($($name:ident: $module:ident::$client:ident,)*) => {
        impl Calls {$(
            #[doc = concat!("The `", stringify!($client), "` of the user.")]
            #[must_use]
            pub fn $name(&self) -> trainyard_grpc::$module::$client<UserChannel> {
                trainyard_grpc::$module::$client::new(self.0.clone())
            }
        )*}
    };
}

clients! {
    access: access_service_client::AccessServiceClient,
    certificates: certificate_service_client::CertificateServiceClient,
    clusters: cluster_service_client::ClusterServiceClient,
    experiments: experiment_service_client::ExperimentServiceClient,
    file_servers: file_server_service_client::FileServerServiceClient,
    jobs: job_service_client::JobServiceClient,
    members: member_service_client::MemberServiceClient,
    nodes: node_service_client::NodeServiceClient,
    notifications: notification_service_client::NotificationServiceClient,
    storage: storage_service_client::StorageServiceClient,
    summaries: summary_service_client::SummaryServiceClient,
    usage: usage_service_client::UsageServiceClient,
    watches: watch_service_client::WatchServiceClient,
    workspaces: workspace_service_client::WorkspaceServiceClient,
}

/// Metadata with which a request accepts a response that may be stale.
const CONSISTENCY: &str = "trainyard-consistency";

/// A request that a scheduler may answer from its own copy of the state, without the leader.
pub fn stale<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let stale = MetadataValue::from_static("stale");
    request.metadata_mut().insert(CONSISTENCY, stale);
    request
}

/// A user who has signed in.
#[derive(Debug, Clone)]
pub struct User {
    name: String,
    calls: Calls,
}

impl User {
    /// The user's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The services, called in the name of this user.
    #[must_use]
    pub fn calls(&self) -> Calls {
        self.calls.clone()
    }
}

/// Names the visitor's address in each call.
#[derive(Debug, Clone)]
pub struct FromAddress(Option<MetadataValue<Ascii>>);

impl Interceptor for FromAddress {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(address) = &self.0 {
            request.metadata_mut().insert(ADDRESS, address.clone());
        }
        Ok(request)
    }
}

/// Adds the user's name and address to each call.
#[derive(Debug, Clone)]
pub struct OnBehalfOf {
    user: MetadataValue<Ascii>,
    /// Their API token or session, so that its limits apply and a stream ends with it.
    bearer: MetadataValue<Ascii>,
    address: Option<MetadataValue<Ascii>>,
}

impl Interceptor for OnBehalfOf {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        metadata.insert(USER, self.user.clone());
        metadata.insert("authorization", self.bearer.clone());
        if let Some(address) = &self.address {
            metadata.insert(ADDRESS, address.clone());
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct NoUsers;

    impl SignIn for NoUsers {
        fn user<'a>(
            &'a self,
            _: &'a str,
        ) -> Pin<Box<dyn Future<Output = Result<String, Status>> + Send + 'a>> {
            Box::pin(async { Err(Status::unauthenticated("")) })
        }
    }

    #[tokio::test]
    async fn a_request_id_depends_on_the_content_and_on_the_key() {
        let site = || {
            let (unconnected, _) = Channel::balance_channel::<u8>(1);
            Site::new(unconnected, Arc::new(NoUsers))
        };
        let id = |key: &[u8], parts: &[&str]| site().with_key(key).request_id(parts);
        assert_eq!(id(b"k", &["a", "b"]).len(), 64);
        assert_eq!(id(b"k", &["a", "b"]), id(b"k", &["a", "b"]));
        assert_ne!(id(b"k", &["a", "b"]), id(b"k", &["ab", ""]));
        assert_ne!(id(b"k", &["a", "b"]), id(b"l", &["a", "b"]));
        assert_ne!(site().request_id(&["a"]), site().request_id(&["a"]));
    }
}
