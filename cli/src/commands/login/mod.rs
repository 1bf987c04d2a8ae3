//! `trainyard login` and `trainyard logout`, and the warning about a token that expires soon.

pub(super) mod invite;
mod profile;
mod single_sign_on;

use clap::Args;
use serde_json::json;
use tonic::{Code, Status};
use trainyard_proto::v1::{CreateTokenRequest, LoginRequest, LoginResponse, Token};
use trainyard_runtime::client::login::{Anonymous, Trust};
use trainyard_runtime::client::{ApiToken, check_address, new_request_id};
use trainyard_runtime::tls::Invitation;
use trainyard_shared::text::json::to_json;

use crate::api::Api;
use crate::args::Format;
use crate::commands::user::me;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::note;
use crate::output::text::{last_segment, length, now, time, time_of_seconds};
use crate::output::write;
use profile::Profile;

#[derive(Debug, Args)]
#[command(
    after_help = "An administrator prints the whole command line with `trainyard user invite`. Without arguments, this command renews \
        your token, or signs in again with single sign-on.\nThe profile is stored in the client configuration file, which the Python \
        client also reads. To keep several sites, pass --config."
)]
pub(crate) struct LoginArgs {
    /// Invitation from `trainyard user invite`; without one, single sign-on is used
    #[arg(value_name = "INVITATION")]
    invitation: Option<String>,
    /// SHA-256 fingerprint of the site's CA certificate, for the first single sign-on from this
    /// computer
    #[arg(long, value_name = "HEX", conflicts_with = "invitation")]
    fingerprint: Option<String>,
    /// Sign in with a browser on this computer, instead of confirming a code on any device
    #[arg(long, conflicts_with = "invitation")]
    browser: bool,
    /// Port on 127.0.0.1 to which the browser returns [default: any free port]
    #[arg(long, value_name = "PORT", requires = "browser")]
    callback_port: Option<u16>,
    /// Replace a client configuration that `trainyard login` did not write; a backup of the file is
    /// kept
    #[arg(long)]
    force: bool,
}

/// Runs `trainyard login`.
pub(super) async fn login(context: &Context, args: LoginArgs) -> Result<u8, Error> {
    let invitation = args.invitation.as_deref().map(str::parse::<Invitation>);
    let invitation = invitation.transpose();
    let invitation = invitation.map_err(Error::usage)?;
    let fingerprint = match &invitation {
        Some(invitation) => Some(invitation.authority().to_vec()),
        None => (args.fingerprint.as_deref().map(parse_fingerprint)).transpose()?,
    };
    let profile = Profile::of(context.global())?;
    let (given, known) = (&context.global().servers, profile.known_site());
    let is_same_site = given.is_empty()
        || known.is_some_and(|(known, _)| given.iter().any(|it| known.contains(it)));
    let may_renew = fingerprint.is_none() && !args.browser && is_same_site;
    let site = site(context, &profile, fingerprint)?;
    // Before an invitation is used up.
    let _lock = profile.prepare(args.force)?;
    let mut request = LoginRequest {
        invitation: invitation
            .as_ref()
            .map(Invitation::value)
            .unwrap_or_default(),
        description: description(),
        request_id: new_request_id(),
        ..LoginRequest::default()
    };
    let renewed = if may_renew {
        renew(&profile).await?
    } else {
        None
    };
    let new = match renewed {
        Some(renewed) => renewed,
        None => {
            if invitation.is_none() {
                request.proof = if args.browser {
                    single_sign_on::in_browser(&site, args.callback_port).await?
                } else {
                    single_sign_on::on_any_device(&site).await?
                };
            }
            let request = &request;
            site.call(|mut stub| async move { stub.login(request.clone()).await })
                .await?
        }
    };
    profile.save(&site.servers, &new)?;
    if ApiToken::of_environment().is_some() {
        note("warning: TRAINYARD_TOKEN takes precedence over this sign-in; unset it");
    }
    let token = new.token.unwrap_or_default();
    let user = token.name.split('/').nth(1).unwrap_or_default();
    match context.output().format() {
        Format::Table => write(&format!(
            "signed in as {user} until {}; the profile is {}\n",
            time(token.expire_time.as_ref()),
            profile.path().display()
        )),
        Format::Name => write(&format!("users/{user}\n")),
        Format::Json | Format::Yaml => context.output().value(&json!({
            "user": user,
            "token": to_json(&token),
        })),
    }?;
    Ok(0)
}

/// Also reads what `openssl x509 -fingerprint -sha256` prints.
fn parse_fingerprint(text: &str) -> Result<Vec<u8>, Error> {
    let digits = text.trim().replace(':', "").to_ascii_lowercase();
    let bytes = hex::decode(&digits).ok().filter(|bytes| bytes.len() == 32);
    bytes.ok_or_else(|| {
        Error::usage("--fingerprint must have 64 hexadecimal digits; copy the whole line")
    })
}

/// Where the schedulers are and how they are authenticated: from the command line, or from an
/// earlier configuration.
fn site(
    context: &Context,
    profile: &Profile,
    fingerprint: Option<Vec<u8>>,
) -> Result<Anonymous, Error> {
    let global = context.global();
    let (servers, tls_dir) = profile.known_site().unzip();
    let servers = Some(global.servers.clone())
        .filter(|given| !given.is_empty())
        .or(servers);
    let authority = || {
        let directory = global.tls_dir.clone().or(tls_dir)?;
        crate::input::read_text(directory.join("ca.pem")).ok()
    };
    let trust = fingerprint.map(Trust::Fingerprint);
    let trust = trust.or_else(|| authority().map(Trust::Authority));
    let (Some(servers), Some(trust)) = (servers, trust) else {
        return Err(Error::usage(
            "the first sign-in needs --server and an invitation or --fingerprint; ask an administrator for the line that \
             `trainyard user invite` prints",
        ));
    };
    for server in &servers {
        check_address(server).map_err(Error::usage)?;
    }
    Ok(Anonymous { servers, trust })
}

fn description() -> String {
    let host = nix::unistd::gethostname().unwrap_or_default();
    format!("trainyard login on {}", host.to_string_lossy())
}

/// The token with this ID among those of the caller. `None` if the schedulers no longer accept the
/// caller.
async fn own_token(api: &Api, id: &str) -> Result<Option<Token>, Error> {
    let parent = match me(api).await {
        Ok(user) => user.name,
        Err(Error::Remote(status)) if is_rejected(&status) => return Ok(None),
        Err(error) => return Err(error),
    };
    let tokens = api.all_tokens(&parent).await?;
    Ok(tokens.into_iter().find(|it| last_segment(&it.name) == id))
}

fn is_rejected(status: &Status) -> bool {
    status.code() == Code::Unauthenticated
}

/// A new token in place of the profile's, if that is still valid and is not a single sign-on
/// session. The old token stays valid, because running programs may use it.
async fn renew(profile: &Profile) -> Result<Option<LoginResponse>, Error> {
    let Some((api, id)) = profile.open() else {
        return Ok(None);
    };
    let Some(old) = own_token(&api, &id).await?.filter(|it| !it.single_sign_on) else {
        return Ok(None);
    };
    let (parent, _) = old.name.split_once("/tokens/").unwrap_or_default();
    let request = CreateTokenRequest {
        parent: parent.to_owned(),
        token: Some(Token {
            description: description(),
            ..Token::default()
        }),
        request_id: new_request_id(),
        ..Default::default()
    };
    let new = api.create_token(request).await?;
    Ok(Some(LoginResponse {
        token: new.token,
        value: new.value,
        authority: profile.authority()?,
    }))
}

/// Runs `trainyard logout`. The profile is removed even if no scheduler responds.
pub(super) async fn logout(context: &Context) -> Result<u8, Error> {
    let profile = Profile::of(context.global())?;
    let done = |was_signed_in: bool| {
        let result = serde_json::json!({"signedOut": was_signed_in});
        context.output().only_value(&result).map(|()| 0)
    };
    if !profile.is_from_login() {
        note(&format!(
            "not signed in: {} is not a profile of `trainyard login`",
            profile.path().display()
        ));
        return done(false);
    }
    let opened = profile.open();
    profile.remove()?;
    if let Some((api, id)) = opened {
        revoke(&api, &id).await.map_err(|error| {
            Error::failure(format!(
                "the profile was removed, but its token is valid until it expires or you run `trainyard token delete -n {id}`: {error}"
            ))
        })?;
    }
    note("signed out");
    done(true)
}

async fn revoke(api: &Api, id: &str) -> Result<(), Error> {
    let Some(Token { name, .. }) = own_token(api, id).await? else {
        return Ok(());
    };
    match api.delete_token(&name).await {
        // The repeat of a request whose response was lost has no valid token.
        Err(status) if !is_rejected(&status) => Err(status.into()),
        _ => Ok(()),
    }
}

/// Warns if the schedulers have said that this command's token expires soon.
pub(super) fn warn_of_expiry(context: &Context) {
    let client = context.client();
    let Some(end_s) = client.and_then(|(client, _)| client.token_expiry_s()) else {
        return;
    };
    let is_profile = Profile::of(context.global()).is_ok_and(|it| it.is_from_login());
    let remedy = if is_profile && ApiToken::of_environment().is_none() {
        "renew it with `trainyard login`"
    } else {
        "create a new one with `trainyard token create`"
    };
    let left = end_s.saturating_sub(now().seconds).max(0).unsigned_abs();
    note(&format!(
        "warning: your API token expires in {} ({}); {remedy}",
        length(left),
        time_of_seconds(end_s)
    ));
}
