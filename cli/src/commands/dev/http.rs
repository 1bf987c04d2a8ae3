//! The HTTP ports of `trainyard dev`: their addresses, and their settings for the schedulers.
//! `--http` is for the first scheduler. The system chooses the other ports, because any port that
//! is derived from `--port` may belong to another installation.
//!
//! The configuration that `trainyard-scheduler init` wrote is never changed. A copy that includes
//! the port is written next to it at each start.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use toml::{Table, Value};
use trainyard_proto::v1::{CreateTokenRequest, Token};
use trainyard_runtime::client::new_request_id;
use trainyard_runtime::tls::write_key;

use super::layout::{CLIENT, Layout};
use super::{link, ports};
use crate::api::Api;
use crate::args::dev_site;
use crate::error::{Error, cannot};

/// Name of the configuration with the port.
const CONFIG: &str = "scheduler-http.toml";
/// A start replaces an API token of this age, which leaves a third of the default lifetime.
const TOKEN_REUSE: Duration = Duration::from_secs(60 * 86_400);

#[derive(Debug, Args)]
pub(super) struct HttpArgs {
    /// Serve the dashboard and the Azure Batch AI REST API at https://127.0.0.1:PORT and
    /// http://127.0.0.1:PORT+1 [default: the dashboard on any free port of 127.0.0.1]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..65535))]
    http: Option<u16>,
    /// Open no HTTP port, and so serve no dashboard
    #[arg(long, conflicts_with = "http")]
    no_http: bool,
    /// Directory for a file share or blob container that Batch AI clients mount; created if
    /// missing. Can be repeated
    #[arg(long = "share", value_name = "NAME=DIR", value_parser = parse_share, requires = "http")]
    shares: Vec<(String, PathBuf)>,
    /// Image to run in place of an image that Batch AI clients request, or `host` for no container.
    /// Can be repeated
    #[arg(long = "image", value_name = "NAME=IMAGE", value_parser = parse_image, requires = "http")]
    images: Vec<(String, String)>,
}

fn parse_image(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, image)) if !name.is_empty() && !image.is_empty() => {
            Ok((name.to_owned(), image.to_owned()))
        }
        _ => Err("expected NAME=IMAGE, such as tensorflow/tensorflow=host".to_owned()),
    }
}

fn parse_share(text: &str) -> Result<(String, PathBuf), String> {
    match text.split_once('=') {
        Some((name, dir)) if !name.is_empty() && !dir.is_empty() => {
            let dir = std::path::absolute(dir).map_err(|error| error.to_string())?;
            Ok((name.to_owned(), dir))
        }
        _ => Err("expected NAME=DIR, such as data=/srv/data".to_owned()),
    }
}

/// The port of this run.
#[derive(Debug)]
pub(super) struct Http {
    plain_port: u16,
    /// Set by `--http`, for clients of Batch AI.
    tls_port: Option<u16>,
    /// The configuration of each scheduler that gets a port, by its ID.
    pub(super) configs: BTreeMap<u32, PathBuf>,
    client: PathBuf,
}

impl Http {
    /// Writes the configuration with the HTTP port. `None` if no port should be added.
    pub(super) fn prepare(layout: &Layout, args: &HttpArgs) -> Result<Option<Self>, Error> {
        let read = |id| {
            let original = layout.scheduler_config(id);
            let text = crate::input::read_text(&original).map_err(cannot("read", &original))?;
            let config = text.parse::<Table>().map_err(cannot("use", &original))?;
            Ok::<_, Error>((original.with_file_name(CONFIG), config))
        };
        // An `[http]` table that the user has added stays in effect.
        if args.no_http || args.http.is_none() && read(1)?.1.contains_key("http") {
            return Ok(None);
        }
        let plain_port = match args.http {
            Some(port) => {
                ports::check(
                    &[port, port + 1].map(|port| (1, address(port))),
                    &layout.data,
                )?;
                port + 1
            }
            None => ports::any_free()?,
        };
        for (_, dir) in &args.shares {
            make_share(dir)?;
        }
        let (mut configs, mut taken) = (BTreeMap::new(), vec![plain_port]);
        taken.extend(args.http);
        let storage = dev_site::storage(&layout.client_config());
        for (id, _) in &layout.members {
            let (path, mut config) = read(*id)?;
            if *id == 1 {
                add_ports(&mut config, plain_port, args);
            } else if config.contains_key("http") {
                continue;
            } else {
                let mut port = plain_port;
                while taken.contains(&port) {
                    port = ports::any_free()?;
                }
                taken.push(port);
                add_port(&mut config, port);
            }
            if let (Some(Value::Table(http)), Some(storage)) = (config.get_mut("http"), &storage) {
                http.insert("first_storage".to_owned(), storage.as_str().into());
            }
            fs::write(&path, config.to_string()).map_err(cannot("write", &path))?;
            configs.insert(*id, path);
        }
        Ok(Some(Self {
            plain_port,
            tls_port: args.http,
            configs,
            client: layout.data.join("clients").join(CLIENT),
        }))
    }

    /// Says how to use the ports, with a link that signs in to the dashboard.
    pub(super) async fn introduce(&self, api: &Api) -> Result<String, Error> {
        let batch_ai = match self.tls_port {
            Some(port) => self.introduce_batch_ai(api, port).await?,
            None => String::new(),
        };
        let url = format!("http://{}", address(self.plain_port));
        let link = async {
            link::make_stdout_private()?;
            link::create(api, CLIENT, &url).await
        };
        Ok(match link.await {
            Ok(link) => format!(
                "{batch_ai}dashboard (the link signs in as {CLIENT}, so keep it private):\n  {link}\n"
            ),
            Err(error) => format!(
                "{batch_ai}dashboard: {url}/ui\n  sign in with a token from `trainyard token create`; there is no sign-in link: {error}\n"
            ),
        })
    }

    /// Creates an API token of the administrator, unless a recent run has, and says how to use it.
    async fn introduce_batch_ai(&self, api: &Api, port: u16) -> Result<String, Error> {
        let file = self.client.join("token");
        let keep = |path: &Path, text: String| write_key(path, &text).map_err(Error::failure);
        let written = fs::metadata(&file).and_then(|file| file.modified());
        let is_old = written.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > TOKEN_REUSE));
        let token = match fs::read_to_string(&file) {
            Ok(token) if !is_old => trainyard_shared::text::token::trim(&token).to_owned(),
            _ => {
                let request = CreateTokenRequest {
                    parent: format!("users/{CLIENT}"),
                    token: Some(Token {
                        description: "trainyard dev".to_owned(),
                        ..Token::default()
                    }),
                    request_id: new_request_id(),
                    ..Default::default()
                };
                let token = api.create_token(request).await?.value;
                keep(&file, format!("{token}\n"))?;
                token
            }
        };
        let principal = self.client.join("principal");
        keep(&principal, format!("{CLIENT} {token}\n"))?;
        let plain = self.plain_port;
        let client = self.client.display();
        Ok(format!(
            "dashboard and Azure Batch AI API: https://127.0.0.1:{port}, and http://127.0.0.1:{plain} without TLS\n\
             \x20 the API token is in {client}/token, a service principal (CLIENT SECRET) in {client}/principal\n\
             \x20 export REQUESTS_CA_BUNDLE={client}/tls/ca.pem\n\
             \x20 az cloud register -n trainyard --endpoint-resource-manager https://127.0.0.1:{port} --suffix-storage-endpoint core.windows.net\n\
             \x20 az cloud set -n trainyard\n\
             \x20 az login --service-principal -u {CLIENT} -p \"$(cat {client}/token)\" --tenant adfs\n"
        ))
    }
}

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

/// Jobs write there as another user than this one.
fn make_share(dir: &Path) -> Result<(), Error> {
    if dir.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(dir)
        .and_then(|()| fs::set_permissions(dir, fs::Permissions::from_mode(0o1777)))
        .map_err(cannot("create", dir))
}

fn add_port(config: &mut Table, port: u16) {
    let http = Table::from_iter([("listen".to_owned(), address(port).into())]);
    config.insert("http".to_owned(), http.into());
}

/// Adds the ports and the share bindings to the configuration. Every VM size maps to any node.
fn add_ports(config: &mut Table, plain_port: u16, args: &HttpArgs) {
    let Some(tls_port) = args.http else {
        return add_port(config, plain_port);
    };
    let http = Table::from_iter([
        ("listen".to_owned(), address(tls_port).into()),
        ("plain_listen".to_owned(), address(plain_port).into()),
        // With a certificate that the scheduler makes.
        ("tls".to_owned(), true.into()),
    ]);
    let shares = args
        .shares
        .iter()
        .map(|(name, dir)| (name.clone(), Value::from(dir.display().to_string())));
    // Run the examples' plain `ubuntu` image on the host, which may not reach a registry.
    let mut images = Table::from_iter([("ubuntu".to_owned(), "host".into())]);
    let chosen = args.images.iter();
    images.extend(chosen.map(|(name, image)| (name.clone(), Value::from(image.as_str()))));
    let batchai = Table::from_iter([
        ("shares".to_owned(), Value::Table(shares.collect())),
        ("images".to_owned(), Value::Table(images)),
        (
            "sizes".to_owned(),
            Value::Table(Table::from_iter([("*".to_owned(), "".into())])),
        ),
    ]);
    config.insert("http".to_owned(), http.into());
    config.insert("batchai".to_owned(), batchai.into());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_and_the_shares_are_added_to_the_configuration() {
        let args = HttpArgs {
            http: Some(8),
            no_http: false,
            shares: vec![("data".to_owned(), PathBuf::from("/srv/data"))],
            images: vec![parse_image("pytorch/pytorch:0.4=host").unwrap()],
        };
        let text = "member_id = 1\n[[members]]\nid = 1\naddress = \"127.0.0.1:7401\"\n";
        let mut config: Table = text.parse().unwrap();
        add_ports(&mut config, 9, &args);
        assert_eq!(config["member_id"].as_integer(), Some(1));
        assert_eq!(config["members"].as_array().map(Vec::len), Some(1));
        assert_eq!(config["http"]["tls"].as_bool(), Some(true));
        let data = &config["batchai"]["shares"]["data"];
        assert_eq!(data.as_str(), Some("/srv/data"));
        let images = &config["batchai"]["images"];
        assert_eq!(images["pytorch/pytorch:0.4"].as_str(), Some("host"));
        assert_eq!(images["ubuntu"].as_str(), Some("host"));
    }

    #[test]
    fn a_share_has_a_name_and_a_directory() {
        let (name, dir) = parse_share("data=/srv/data").unwrap();
        assert_eq!((name.as_str(), dir), ("data", PathBuf::from("/srv/data")));
        assert!(parse_share("data").is_err() && parse_share("=x").is_err());
    }
}
