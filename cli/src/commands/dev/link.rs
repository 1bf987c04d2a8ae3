//! Creates the link that signs in to the dashboard. It contains a session, which the API does not
//! accept and the next link revokes.

use std::fs::{File, Permissions};
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;

use trainyard_proto::v1::{CreateTokenRequest, Token};
use trainyard_runtime::client::new_request_id;

use crate::api::Api;
use crate::error::Error;
use crate::output::console::note;

/// Marks the tokens of links.
const DESCRIPTION: &str = "sign-in link of the dashboard";

/// Revokes the user's earlier links and returns a new one. `base_url` has the form
/// `https://HOST:PORT`.
pub(crate) async fn create(api: &Api, user: &str, base_url: &str) -> Result<String, Error> {
    let parent = format!("users/{user}");
    let earlier = match api.all_tokens(&parent).await {
        // The first token creates its user.
        Err(status) if status.code() == tonic::Code::NotFound => Vec::new(),
        listed => listed?,
    };
    for token in earlier
        .into_iter()
        .filter(|token| token.description == DESCRIPTION)
    {
        api.delete_token(&token.name).await?;
    }
    let request = CreateTokenRequest {
        parent,
        token: Some(Token {
            description: DESCRIPTION.to_owned(),
            ..Token::default()
        }),
        request_id: new_request_id(),
        lifetime: None,
        dashboard_session: true,
    };
    let token = api.create_token(request).await?.value;
    Ok(format!("{base_url}/ui/link?token={token}"))
}

/// If stdout is a file that other users can read, such as a log in `/tmp`, takes that permission
/// away.
pub(crate) fn make_stdout_private() -> Result<(), Error> {
    let restrict = || -> std::io::Result<()> {
        let stdout = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
        let metadata = stdout.metadata()?;
        let mode = metadata.permissions().mode();
        if metadata.is_file() && mode & 0o044 != 0 {
            stdout.set_permissions(Permissions::from_mode(mode & !0o044))?;
            note("the output file gets a sign-in link, so only its owner can read it now");
        }
        Ok(())
    };
    restrict()
        .map_err(|error| Error::failure(format!("other users can read the output file, and that cannot be changed ({error}); print to a terminal or to a file of your own")))
}
