//! Message framing on the Unix socket between a job's process and its agent: a four-byte big-endian length, then the message. The length
//! is limited, because the process belongs to the user.

use std::io;

use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Most bytes of a message.
const MAX: usize = 256 * 1024;

/// What goes over the wire.
pub(crate) fn encode(message: &impl Message) -> Vec<u8> {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(4 + length);
    bytes.extend(u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    // A vector grows as needed.
    let _ = message.encode(&mut bytes);
    bytes
}

/// Bytes of the message that follows.
fn length(head: [u8; 4]) -> io::Result<usize> {
    usize::try_from(u32::from_be_bytes(head))
        .ok()
        .filter(|length| *length <= MAX)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the message is too long"))
}

pub(crate) async fn send(
    to: &mut (impl AsyncWrite + Unpin),
    message: &impl Message,
) -> io::Result<()> {
    to.write_all(&encode(message)).await
}

pub(crate) async fn receive<M: Message + Default>(
    from: &mut (impl AsyncRead + Unpin),
) -> io::Result<M> {
    let mut head = [0; 4];
    from.read_exact(&mut head).await?;
    let mut bytes = vec![0; length(head)?];
    from.read_exact(&mut bytes).await?;
    Ok(M::decode(bytes.as_slice())?)
}

/// The same for a program without a runtime.
pub(crate) fn receive_blocking<M: Message + Default>(from: &mut impl io::Read) -> io::Result<M> {
    let mut head = [0; 4];
    from.read_exact(&mut head)?;
    let mut bytes = vec![0; length(head)?];
    from.read_exact(&mut bytes)?;
    Ok(M::decode(bytes.as_slice())?)
}
