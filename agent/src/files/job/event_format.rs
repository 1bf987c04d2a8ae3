//! Decodes the scalars of a TensorBoard event file, which is a sequence of checksummed records with
//! one protobuf message each.

use std::io::{self, BufReader, Read, Seek};

use prost::Message;

/// Longer records hold images or graphs, and are skipped without being read.
const RECORD_MAX: u64 = 64 << 10;
/// Bytes before a record's data (its length and the checksum of the length), and after it (its
/// checksum).
const FRAME: u64 = 16;
/// TensorFlow's numbers for data types.
const FLOAT: i32 = 1;
const DOUBLE: i32 = 2;

/// Tags and their values.
type Scalars = Vec<(String, f64)>;

#[derive(Clone, PartialEq, Message)]
struct Event {
    #[prost(int64, tag = "2")]
    step: i64,
    #[prost(message, optional, tag = "5")]
    summary: Option<Summary>,
}

#[derive(Clone, PartialEq, Message)]
struct Summary {
    #[prost(message, repeated, tag = "1")]
    values: Vec<Value>,
}

#[derive(Clone, PartialEq, Message)]
struct Value {
    #[prost(string, tag = "1")]
    tag: String,
    #[prost(float, optional, tag = "2")]
    simple_value: Option<f32>,
    #[prost(message, optional, tag = "8")]
    tensor: Option<Tensor>,
    #[prost(message, optional, tag = "9")]
    metadata: Option<Metadata>,
}

#[derive(Clone, PartialEq, Message)]
struct Tensor {
    #[prost(int32, tag = "1")]
    dtype: i32,
    #[prost(bytes = "vec", tag = "4")]
    content: Vec<u8>,
    #[prost(float, repeated, tag = "5")]
    floats: Vec<f32>,
    #[prost(double, repeated, tag = "6")]
    doubles: Vec<f64>,
}

#[derive(Clone, PartialEq, Message)]
struct Metadata {
    #[prost(message, optional, tag = "1")]
    plugin: Option<Plugin>,
}

#[derive(Clone, PartialEq, Message)]
struct Plugin {
    #[prost(string, tag = "1")]
    name: String,
}

impl Value {
    fn scalar(&self) -> Option<f64> {
        // By way of the decimal digits, so that 0.1 does not become 0.10000000149.
        let widen = |value: f32| value.to_string().parse().ok();
        let plugin = self.metadata.as_ref().and_then(|it| it.plugin.as_ref());
        if plugin.is_some_and(|plugin| plugin.name != "scalars") {
            return None;
        }
        let Some(tensor) = &self.tensor else {
            return widen(self.simple_value?);
        };
        let content = tensor.content.as_slice();
        match (tensor.dtype, &tensor.floats[..], &tensor.doubles[..]) {
            (FLOAT, [value], _) => widen(*value),
            (FLOAT, [], _) => widen(f32::from_le_bytes(content.try_into().ok()?)),
            (DOUBLE, _, [value]) => Some(*value),
            (DOUBLE, _, []) => Some(f64::from_le_bytes(content.try_into().ok()?)),
            _ => None,
        }
    }
}

/// Reads one record of a file that has `remaining` more bytes, and returns the record's size, its
/// step and its scalars.
///
/// # Errors
/// The record is incomplete or damaged. It may still be being written.
pub(super) fn read_record(
    file: &mut BufReader<impl Read + Seek>,
    remaining: u64,
) -> io::Result<(u64, i64, Scalars)> {
    let mut length = [0; 8];
    read_checked(file, &mut length)?;
    let length = u64::from_le_bytes(length);
    let size = length.saturating_add(FRAME);
    if size > remaining {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if length > RECORD_MAX {
        file.seek_relative((length + 4).cast_signed())?;
        return Ok((size, 0, Vec::new()));
    }
    let mut data = vec![0; usize::try_from(length).unwrap_or_default()];
    read_checked(file, &mut data)?;
    let Event { step, summary } = Event::decode(data.as_slice()).unwrap_or_default();
    let values = summary.into_iter().flat_map(|summary| summary.values);
    let scalars = values.filter_map(|it| it.scalar().map(|value| (it.tag, value)));
    Ok((size, step, scalars.collect()))
}

/// Fills the buffer and verifies the checksum that follows.
fn read_checked(file: &mut impl Read, buffer: &mut [u8]) -> io::Result<()> {
    let mut expected = [0; 4];
    file.read_exact(buffer)?;
    file.read_exact(&mut expected)?;
    if checksum(buffer) == u32::from_le_bytes(expected) {
        Ok(())
    } else {
        Err(io::ErrorKind::InvalidData.into())
    }
}

/// CRC-32C, masked as the format requires.
fn checksum(bytes: &[u8]) -> u32 {
    let crc = crc_fast::crc32_iscsi(bytes);
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_has_its_step() {
        // Step 300, and the tag `x` with the value 1.
        let event = b"\x10\xac\x02\x2a\x0a\x0a\x08\x0a\x01x\x15\0\0\x80\x3f";
        let checked = |bytes: &[u8]| [bytes, &checksum(bytes).to_le_bytes()].concat();
        let record = [checked(&15_u64.to_le_bytes()), checked(event)].concat();
        let read = read_record(&mut BufReader::new(io::Cursor::new(record)), 31);
        assert_eq!(read.unwrap(), (31, 300, vec![("x".to_owned(), 1.0)]));
    }
}
