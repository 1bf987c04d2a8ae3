//! Keys and certificates in a running scheduler: the certificate authority (CA), certificate checks, and the encryption of secrets.

pub mod authority;
pub mod certificates;
pub mod secrets;
