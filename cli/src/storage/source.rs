//! The two places that files are downloaded from: a workspace's storage, and a directory of a job.

use std::ffi::OsString;

use tonic::{Status, Streaming};
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::storage_start::Operation;
use trainyard_proto::v1::{
    CopyJobFilesRequest, FileBatch, FileCheck, FileInfo, ListJobFilesRequest, ReadFiles,
    StorageResponse, StreamLogsRequest,
};
use trainyard_runtime::copy::Received;
use trainyard_shared::text::file_name;

use super::client::Storage;
use super::destination::PartialFile;
use super::progress::Progress;
use super::tree::failed;
use super::warnings::Warnings;
use crate::api::Api;
use crate::error::Error;
use crate::output::console::note;
use crate::output::text::copy_notice;

/// The entries of a remote directory.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// Files, directories, and links to them.
    pub(crate) files: Vec<FileInfo>,
    /// Special files, and links that dangle or lead outside.
    pub(crate) unreadable: Vec<FileInfo>,
    /// Why entries may be missing.
    pub(crate) warnings: Vec<String>,
}

impl Listing {
    /// The readable entries, for a command that prints them. The others are named on stderr.
    pub(crate) fn into_readable(self) -> Vec<FileInfo> {
        let mut warnings = Warnings::default();
        warnings.0.extend(self.warnings);
        for file in &self.unreadable {
            let name = file_name::decode(&file.name);
            match &file.link {
                Some(link) => warnings.add_link(
                    &name,
                    &file_name::decode(&link.target),
                    "which cannot be read",
                ),
                None => warnings.add(&name, "is a device, socket or pipe, or is not accessible"),
            }
        }
        warnings.print();
        self.files
    }
}

/// The response to `ReadFiles`.
pub(crate) enum Batches {
    /// With the first message, which has been read.
    OfStorage(
        Box<Option<StorageResponse>>,
        Box<Streaming<StorageResponse>>,
    ),
    OfJob(Box<Streaming<FileBatch>>),
}

impl Batches {
    /// `None` after the last one.
    pub(super) async fn next(&mut self) -> Result<Option<FileBatch>, Status> {
        let (first, rest) = match self {
            Self::OfJob(batches) => return batches.message().await,
            Self::OfStorage(first, rest) => (first, rest),
        };
        let response = match first.take() {
            None => rest.message().await?,
            first => first,
        };
        match response.map(|response| response.kind) {
            Some(Some(Kind::Batch(batch))) => Ok(Some(batch)),
            Some(Some(Kind::End(_))) => Ok(None),
            Some(_) => Ok(Some(FileBatch::default())),
            None => Err(Status::unavailable("the connection ended early")),
        }
    }
}

/// Remote files. Paths are relative, and encoded by [`file_name::encode`].
pub(crate) trait Source: Clone + Send + Sync + 'static {
    /// Tells the paths of this source from those of others.
    fn origin(&self) -> String {
        String::new()
    }

    /// Lists a directory.
    fn entries(&self, directory: &str) -> impl Future<Output = Result<Listing, Error>> + Send;

    /// Lists a tree, or reads many files through `node`. `None` for a job's logs, which are
    /// read with `entries` and `fetch` alone.
    fn read_files(
        &self,
        _path: &str,
        _node: &str,
        _request: ReadFiles,
    ) -> impl Future<Output = Result<Option<Batches>, Error>> + Send {
        async { Ok(None) }
    }

    /// Downloads the content of a file, and returns what happened to the file meanwhile.
    fn fetch(
        &self,
        path: &str,
        to: &PartialFile,
        progress: &Progress,
    ) -> impl Future<Output = Result<FileCheck, Error>> + Send;
}

impl Source for Storage {
    fn origin(&self) -> String {
        self.name().to_string()
    }

    async fn entries(&self, directory: &str) -> Result<Listing, Error> {
        self.list(directory, false).await
    }

    async fn read_files(
        &self,
        path: &str,
        _: &str,
        request: ReadFiles,
    ) -> Result<Option<Batches>, Error> {
        let (_, mut responses) = self.call(path, Operation::ReadFiles(request)).await?;
        let first = responses.message().await?;
        Ok(Some(Batches::OfStorage(first.into(), responses.into())))
    }

    async fn fetch(
        &self,
        path: &str,
        to: &PartialFile,
        progress: &Progress,
    ) -> Result<FileCheck, Error> {
        self.get(path, to, progress).await
    }
}

/// A directory of a job.
#[derive(Clone)]
pub(crate) struct JobDirectory {
    pub(crate) api: Api,
    /// The request that lists it.
    pub(crate) top: ListJobFilesRequest,
}

impl Source for JobDirectory {
    fn origin(&self) -> String {
        let top = &self.top;
        join(
            &format!("{}/{}", top.name, top.output_directory_id),
            &top.directory,
        )
    }

    async fn entries(&self, directory: &str) -> Result<Listing, Error> {
        let mut request = ListJobFilesRequest {
            directory: join(&self.top.directory, directory),
            ..self.top.clone()
        };
        let mut listing = Listing::default();
        loop {
            let page = self.api.list_job_files(request.clone()).await?;
            listing.files.extend(page.files);
            listing.unreadable.extend(page.unreadable);
            listing.warnings.extend(page.warnings);
            listing.warnings.dedup();
            if page.continue_after <= request.after {
                return Ok(listing);
            }
            request.after = page.continue_after;
        }
    }

    async fn read_files(
        &self,
        path: &str,
        node: &str,
        read: ReadFiles,
    ) -> Result<Option<Batches>, Error> {
        if self.top.output_directory_id == "stdouterr" {
            return Ok(None);
        }
        let request = CopyJobFilesRequest {
            name: self.top.name.clone(),
            output_directory_id: self.top.output_directory_id.clone(),
            path: join(&self.top.directory, path),
            attempt: self.top.attempt,
            node: node.to_owned(),
            read: Some(read),
        };
        let call = |channel| {
            let request = request.clone();
            async move { JobServiceClient::new(channel).copy_job_files(request).await }
        };
        let batches = self.api.client().unary(call).await?;
        Ok(Some(Batches::OfJob(batches.into())))
    }

    async fn fetch(
        &self,
        path: &str,
        to: &PartialFile,
        progress: &Progress,
    ) -> Result<FileCheck, Error> {
        let (directory, file) = path.rsplit_once('/').unwrap_or(("", path));
        let request = StreamLogsRequest {
            verify: true,
            name: self.top.name.clone(),
            file: file.to_owned(),
            attempt: self.top.attempt,
            output_directory_id: self.top.output_directory_id.clone(),
            directory: join(&self.top.directory, directory),
            ..StreamLogsRequest::default()
        };
        let local = |error| failed(&to.path, &error);
        // Logs have no checksum that could verify the data of an earlier download.
        to.clear()?;
        let copied = async {
            let mut chunks = self.api.client().stream_logs(request);
            let mut received = Received::new(file, 0);
            let mut may_be_incomplete = false;
            while let Some(chunk) = chunks.message().await? {
                may_be_incomplete |= chunk.may_be_incomplete;
                to.append(&chunk.data).map_err(local)?;
                received.add(&chunk);
                progress.add(chunk.data.len());
            }
            if may_be_incomplete {
                note(&copy_notice(path));
            }
            Ok(received.check().clone())
        };
        copied.await.inspect_err(|_| drop(to.clear()))
    }
}

/// Joins two remote paths, either of which may be empty.
pub(crate) fn join(above: &str, below: &str) -> String {
    match (above.trim_end_matches('/'), below) {
        ("", below) => below.to_owned(),
        (above, "") => above.to_owned(),
        (above, below) => format!("{above}/{below}"),
    }
}

/// A remote path from the command line. Text stays as it is, so that a name can be copied from a
/// listing.
pub(crate) fn argument(word: OsString) -> String {
    word.into_string().unwrap_or_else(file_name::encode)
}
