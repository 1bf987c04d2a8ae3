//! Reaches an object store through the HTTP API of `rclone rcd`, on a private Unix socket.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::store::{Error, Listing, Result, Store, Version};

/// In the working directory, because the path of a socket has at most 107 bytes.
const SOCKET: &str = "rclone.sock";
/// Starts the server. It accepts any request, so no other account may enter its working directory.
pub const SERVER_ARGUMENTS: &[&str] = &[
    "rcd",
    "--rc-addr=unix://rclone.sock",
    "--rc-no-auth",
    "--rc-serve",
    "--rc-server-read-timeout=1000h",
    "--rc-server-write-timeout=1000h",
    "--rc-job-expire-duration=1s",
    "--max-stats-groups=16",
    "--contimeout=15s",
    "--low-level-retries=3",
    // Copy without comparing first.
    "--ignore-times",
    // rclone deletes an upload that then seems to differ: if another node has replaced it, or if
    // the ETag is no MD5 sum, as with KMS encryption. The store still checks each `Content-MD5`.
    "--ignore-size",
    "--ignore-checksum",
    "--s3-use-multipart-etag=false",
    "--s3-no-head",
    // Large files are sent in parallel parts, straight from the disk and without a first pass.
    "--multi-thread-cutoff=200M",
    "--s3-chunk-size=16M",
    "--s3-upload-concurrency=8",
    "--s3-disable-checksum",
    // Otherwise two spellings of `é` name the same file.
    "--no-unicode-normalization",
    "--s3-directory-markers",
    "--s3-no-check-bucket",
    "--azureblob-directory-markers",
    "--azureblob-no-check-container",
];

/// A client of the server that runs in the working directory of this process.
#[derive(Debug)]
pub struct Rclone {
    /// rclone's name for the mounted prefix, such as `:s3:bucket/prefix/`.
    pub remote: String,
    /// Whether listings include modification times.
    pub lists_times: bool,
}

#[derive(Deserialize)]
struct Reply {
    list: Option<Vec<Item>>,
    item: Option<Item>,
    error: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Item {
    name: String,
    size: i64,
    mod_time: String,
    is_dir: bool,
    #[serde(default)]
    hashes: BTreeMap<String, String>,
}

impl Item {
    fn version(&self) -> Option<Version> {
        (!self.is_dir).then(|| Version {
            size: self.size.try_into().unwrap_or(0),
            modified: self
                .mod_time
                .parse::<Timestamp>()
                .ok()
                .and_then(|time| time.try_into().ok()),
            hash: self.hashes.get("md5").cloned(),
        })
    }
}

struct Response {
    head: String,
    body: BufReader<UnixStream>,
}

impl Response {
    /// Sends a request. With HTTP/1.0, the body of the response is the rest of the stream.
    fn to(request: &str) -> io::Result<Self> {
        let mut stream = UnixStream::connect(SOCKET)?;
        stream.write_all(request.as_bytes())?;
        let (mut head, mut body) = (String::new(), BufReader::new(stream));
        while body.read_line(&mut head)? > "\r\n".len() {}
        Ok(Self { head, body })
    }

    fn status(&self) -> &str {
        self.head.split(' ').nth(1).unwrap_or_default()
    }

    fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// The version of the object whose range this is.
    fn version(&self) -> Option<Version> {
        let (_, size) = self.header("Content-Range")?.split_once('/')?;
        let modified = DateTimeParser::new().parse_timestamp(self.header("Last-Modified")?);
        Some(Version {
            size: size.parse().ok()?,
            modified: modified.ok().and_then(|time| time.try_into().ok()),
            hash: None,
        })
    }
}

fn disconnected(error: impl std::fmt::Display) -> Error {
    Error::Failed(format!("the connection has failed ({error})"))
}

impl Rclone {
    /// Whether the server accepts requests.
    #[must_use]
    pub fn is_listening() -> bool {
        UnixStream::connect(SOCKET).is_ok()
    }

    fn call(operation: &str, arguments: &Value) -> Result<Reply> {
        let body = arguments.to_string();
        let request = format!(
            "POST /operations/{operation} HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut response = Response::to(&request).map_err(disconnected)?;
        let reply: Reply = serde_json::from_reader(&mut response.body).map_err(disconnected)?;
        match response.status() {
            "200" => Ok(reply),
            "404" => Err(Error::NotFound),
            _ => Err(Error::Failed(reply.error.unwrap_or_default())),
        }
    }

    fn call_on(&self, operation: &str, key: &str, options: &Value) -> Result<Reply> {
        let arguments = json!({"fs": self.remote, "remote": key, "opt": options});
        Self::call(operation, &arguments)
    }

    fn copy_from(&self, remote: &str, from: &str, to: &str) -> Result<()> {
        let arguments =
            json!({"srcFs": remote, "srcRemote": from, "dstFs": self.remote, "dstRemote": to});
        Self::call("copyfile", &arguments).map(drop)
    }
}

impl Store for Rclone {
    fn list(&self, directory: &str) -> Result<Listing> {
        let options = json!({"noMimeType": true, "noModTime": !self.lists_times});
        let items = self.call_on("list", directory, &options)?.list;
        let items = items.iter().flatten();
        Ok(items
            .map(|item| (item.name.clone(), item.version()))
            .collect())
    }

    fn stat(&self, key: &str) -> Result<Version> {
        let options = json!({"filesOnly": true, "noMimeType": true, "hashTypes": ["md5"]});
        let item = self.call_on("stat", key, &options)?.item;
        item.and_then(|item| item.version()).ok_or(Error::NotFound)
    }

    fn get(&self, key: &str, range: Range<u64>, to: &File) -> Result<Version> {
        let request = format!(
            "GET /{} HTTP/1.0\r\nRange: bytes={}-{}\r\n\r\n",
            utf8_percent_encode(&format!("[{}]/{key}", self.remote), NON_ALPHANUMERIC),
            range.start,
            range.end - 1
        );
        let mut response = Response::to(&request).map_err(disconnected)?;
        let version = response.version().filter(|_| response.status() == "206");
        let Some(version) = version.filter(|version| version.size >= range.end) else {
            // The server responds with 404 to any error of a download.
            if self.stat(key)?.size < range.end {
                return Err(Error::NotFound);
            }
            return Err(disconnected("the store does not send the object"));
        };
        let mut buffer = vec![0; (range.end - range.start).min(256 << 10) as usize];
        for offset in range.clone().step_by(buffer.len()) {
            buffer.truncate((range.end - offset) as usize);
            response
                .body
                .read_exact(&mut buffer)
                .map_err(disconnected)?;
            to.write_all_at(&buffer, offset).map_err(Error::Local)?;
        }
        Ok(version)
    }

    fn put(&self, key: &str, from: &Path) -> Result<()> {
        self.copy_from("/", from.to_string_lossy().trim_start_matches('/'), key)
    }

    fn copy(&self, from: &str, to: &str) -> Result<()> {
        self.copy_from(&self.remote, from, to)
    }

    fn delete(&self, key: &str) -> Result<()> {
        self.call_on("deletefile", key, &Value::Null).map(drop)
    }

    fn create_directory(&self, directory: &str) -> Result<()> {
        self.call_on("mkdir", directory, &Value::Null).map(drop)
    }

    fn delete_directory(&self, directory: &str) -> Result<()> {
        self.call_on("rmdir", directory, &Value::Null).map(drop)
    }
}
