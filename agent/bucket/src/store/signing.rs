//! Signs a request when all its headers are there. Amazon refuses a header that is added later.

use http::Request;
use http::header::HOST;
use opendal_core::raw::new_request_sign_error;
use opendal_core::{Buffer, Result};
use reqsign_aws_v4 as aws;
use reqsign_azure_storage as azure;
use reqsign_core::Context;

use super::address::Service;

#[derive(Clone)]
pub(super) enum Signer {
    Anonymous,
    S3(reqsign_core::Signer<aws::Credential>),
    Azure(reqsign_core::Signer<azure::Credential>),
}

impl Signer {
    pub(super) fn new(service: &Service, region: &str) -> Self {
        let for_azure = |keys: azure::StaticCredentialProvider| {
            let method = azure::RequestSigner::new();
            Self::Azure(reqsign_core::Signer::new(Context::new(), keys, method))
        };
        match service {
            Service::S3 {
                keys: Some((id, secret)),
                ..
            } => {
                let keys = aws::StaticCredentialProvider::new(id, secret);
                let method = aws::RequestSigner::new("s3", region);
                Self::S3(reqsign_core::Signer::new(Context::new(), keys, method))
            }
            Service::Azure {
                sas_token: Some(token),
                ..
            } => for_azure(azure::StaticCredentialProvider::new_sas_token(token)),
            Service::Azure {
                account,
                key: Some(key),
                ..
            } => for_azure(azure::StaticCredentialProvider::new_shared_key(
                account, key,
            )),
            Service::S3 { .. } | Service::Azure { .. } => Self::Anonymous,
        }
    }

    pub(super) async fn sign(&self, request: Request<Buffer>) -> Result<Request<Buffer>> {
        let (mut head, body) = request.into_parts();
        let signed = match self {
            Self::Anonymous => Ok(()),
            Self::S3(signer) => signer.sign(&mut head, None).await,
            Self::Azure(signer) => signer.sign(&mut head, None).await,
        };
        signed.map_err(|error| new_request_sign_error(error.into()))?;
        // HTTP/2 has the host in another place, and Google refuses both together.
        head.headers.remove(HOST);
        Ok(Request::from_parts(head, body))
    }
}
