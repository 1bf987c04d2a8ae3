//! The position at which reading a log starts.

use tonic::Status;
use trainyard_proto::v1::StreamLogsRequest;

use super::{since, tail};
use crate::api::Api;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    /// At the first byte.
    Whole,
    /// At this byte.
    Offset(u64),
    /// This many lines before the current end.
    Lines(usize),
    /// At the first output after this time.
    Time(since::Since),
}

impl Start {
    /// The first byte of a file that is to be read.
    pub(crate) async fn offset(
        self,
        api: &Api,
        request: &StreamLogsRequest,
    ) -> Result<u64, Status> {
        match self {
            Self::Whole => Ok(0),
            Self::Offset(offset) => Ok(offset),
            Self::Lines(lines) => tail::begin(api, request, lines).await,
            Self::Time(time) => since::begin(api, request, time).await,
        }
    }
}
