//! Hashes the values of Python objects, and finds the variables of a script, which py-spy does not
//! read.
//!
//! The offsets are those of CPython 3.6 to 3.15 on 64-bit CPUs. A wrong offset or a value that
//! changes during the read gives a different hash or none, and both count against a hang.

use std::hash::{DefaultHasher, Hash};

use crate::memory::Memory;

/// The fields of every object, of a type, of a module and of a dictionary.
const TYPE: i64 = 8;
const SIZE: i64 = 16;
const ITEMS: i64 = 24;
const TYPE_NAME: i64 = 24;
const TYPE_FLAGS: i64 = 168;
const TYPE_DICT_OFFSET: i64 = 288;
const MODULE_DICT: i64 = 16;
const DICT_KEYS: i64 = 32;
const DICT_VALUES: i64 = 40;
/// Flags of a type.
const INLINE_VALUES: u64 = 1 << 2;
const MANAGED_DICT: u64 = 1 << 4;
const INTEGER: u64 = 1 << 24;
const LIST: u64 = 1 << 25;
const TUPLE: u64 = 1 << 26;
const STRING: u64 = 1 << 28;
const DICT: u64 = 1 << 29;
/// Most variables of a script or an object, and most items of a container.
const VARIABLES_MAX: u64 = 1_024;
const ITEMS_MAX: u64 = 16;

/// The objects of one interpreter.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Objects {
    pub(crate) memory: Memory,
    /// The second number of its version.
    pub(crate) minor: u64,
}

impl Objects {
    /// The names and values of the variables of `__main__`. `modules`: the address of the
    /// interpreter's pointer to `sys.modules`.
    pub(crate) fn script_variables(self, modules: u64) -> Option<Vec<(u64, u64)>> {
        let modules = self.entries(self.memory.word(modules, 0)?, VARIABLES_MAX)?;
        let (_, main) = modules
            .into_iter()
            .find(|(name, _)| self.is_text(*name, "__main__"))?;
        let variables = self.entries(self.memory.word(main, MODULE_DICT)?, VARIABLES_MAX)?;
        let is_module = variables
            .iter()
            .any(|(name, _)| self.is_text(*name, "__name__"));
        is_module.then_some(variables)
    }

    /// Whether the object is this ASCII text.
    pub(crate) fn is_text(self, object: u64, text: &str) -> bool {
        let start = if self.minor >= 12 { 40 } else { 48 };
        self.memory.word(object, SIZE) == Some(text.len() as u64)
            && (start..)
                .zip(text.bytes())
                .all(|(at, byte)| self.memory.byte(object, at) == Some(byte))
    }

    /// The value of an integer from 0 to 2^30.
    pub(crate) fn small_integer(self, object: u64) -> Option<u32> {
        if self.flags(object)? & INTEGER == 0 {
            return None;
        }
        let size = self.memory.word(object, SIZE)?;
        let (digits, is_negative) = if self.minor >= 12 {
            (size >> 3, size & 3 == 2)
        } else {
            (size, false)
        };
        match digits {
            0 => Some(0),
            1 if !is_negative => self.memory.bytes(object, ITEMS).map(u32::from_ne_bytes),
            _ => None,
        }
    }

    /// Hashes a number by its value, a container by its length and, to `depth`, by its first items,
    /// and anything else by its address.
    pub(crate) fn hash(self, object: u64, depth: u8, hasher: &mut DefaultHasher) -> Option<()> {
        let (memory, flags) = (self.memory, self.flags(object)?);
        let name = self.type_name(object)?;
        let is_named = |names: &[&str]| is_among(&name, names);
        if flags & INTEGER != 0 {
            (self.small_integer(object) != Some(0))
                .then(|| memory.bytes::<12>(object, SIZE))
                .hash(hasher);
        } else if is_named(&["float\0", "numpy.float", "numpy.int", "numpy.uint"]) {
            memory.word(object, SIZE).hash(hasher);
        } else if is_named(&["numpy.ndarr"]) {
            // The address of its data is where other objects have their size.
            (object, memory.word(memory.word(object, SIZE)?, 0)).hash(hasher);
        } else if flags & STRING != 0 {
            // The end of a short text, where a number in a file name usually is.
            let length = memory.word(object, SIZE)?;
            let start = if self.minor >= 12 { 40 } else { 48 };
            let bytes = (0..length.min(256).cast_signed()).step_by(8);
            let bytes = bytes
                .map(|at| memory.word(object, start + at.min((length.cast_signed() - 8).max(-8))));
            (length, bytes.collect::<Vec<_>>()).hash(hasher);
        } else if flags & (LIST | TUPLE | DICT) != 0
            || is_named(&["set\0", "collections.", "bytes\0", "bytearray\0"])
        {
            memory.word(object, SIZE).hash(hasher);
            if flags & (LIST | TUPLE | DICT) == 0 || depth == 0 {
                object.hash(hasher);
                return Some(());
            }
            for item in self.items(object, flags, ITEMS_MAX)? {
                self.hash(item, depth - 1, hasher);
            }
        } else {
            object.hash(hasher);
        }
        Some(())
    }

    /// The values of the attributes of an instance.
    pub(crate) fn attributes(self, object: u64) -> Option<Vec<u64>> {
        let (memory, flags) = (self.memory, self.flags(object)?);
        let values_of = |dict| {
            Some(
                self.entries(dict, VARIABLES_MAX)?
                    .into_iter()
                    .map(|(_, value)| value)
                    .collect(),
            )
        };
        if self.minor < 11 || flags & MANAGED_DICT == 0 {
            let offset = memory
                .word(memory.word(object, TYPE)?, TYPE_DICT_OFFSET)?
                .cast_signed();
            return values_of(memory.word(object, Some(offset).filter(|offset| *offset > 0)?)?);
        }
        // Until a program asks for the dictionary, there is only an array of its values.
        let dict = memory.word(object, -24)?;
        let (values, count) = match self.minor {
            11 if dict == 0 => memory
                .word(object, -32)
                .map(|values| (values, memory.byte(values, -2)))?,
            12 if dict & 1 == 1 => (dict.checked_add(1)?, memory.byte(dict, -1)),
            13.. if dict == 0 && flags & INLINE_VALUES != 0 => {
                (object.checked_add(24)?, memory.byte(object, 17))
            }
            _ => return values_of(dict),
        };
        self.words(values, count?.into())
    }

    fn type_name(self, object: u64) -> Option<[u8; 12]> {
        let memory = self.memory;
        memory.bytes(memory.word(memory.word(object, TYPE)?, TYPE_NAME)?, 0)
    }

    fn flags(self, object: u64) -> Option<u64> {
        self.memory
            .word(self.memory.word(object, TYPE)?, TYPE_FLAGS)
    }

    fn words(self, address: u64, count: u64) -> Option<Vec<u64>> {
        (0..count.cast_signed())
            .map(|index| self.memory.word(address, index * 8))
            .collect()
    }

    /// The first items of a list or a tuple, or the first values of a dictionary.
    fn items(self, object: u64, flags: u64, most: u64) -> Option<Vec<u64>> {
        if flags & DICT != 0 {
            return Some(
                self.entries(object, most)?
                    .into_iter()
                    .map(|(_, value)| value)
                    .collect(),
            );
        }
        let first = match (flags & LIST, self.minor) {
            (LIST, _) => self.memory.word(object, ITEMS)?,
            // A tuple has its hash before its items.
            (_, 14..) => object.checked_add(32)?,
            _ => object.checked_add(24)?,
        };
        self.words(first, self.memory.word(object, SIZE)?.min(most))
    }

    /// The first keys and values of a dictionary.
    fn entries(self, dict: u64, most: u64) -> Option<Vec<(u64, u64)>> {
        let memory = self.memory;
        let (keys, values) = (
            memory.word(dict, DICT_KEYS)?,
            memory.word(dict, DICT_VALUES)?,
        );
        // The entries follow a header and an index. Each ends with its key and its value, and may
        // start with a hash.
        let (start, count, size) = if self.minor >= 11 {
            let index_bytes = 1_u64.checked_shl(memory.byte(keys, 9)?.into())?;
            let size = if memory.byte(keys, 10)? == 0 { 24 } else { 16 };
            (index_bytes.checked_add(32)?, memory.word(keys, 24)?, size)
        } else {
            let slots = memory.word(keys, 8)?;
            let width = [0xff, 0xffff]
                .into_iter()
                .map(|most| u64::from(slots > most))
                .fold(1, |width, is_wider| width << is_wider);
            (
                slots.checked_mul(width)?.checked_add(40)?,
                memory.word(keys, 32)?,
                24,
            )
        };
        let first = keys.checked_add(start)?;
        let mut found = Vec::new();
        for index in 0..count.min(most).cast_signed() {
            let end = (index + 1) * size;
            let value = match (values, self.minor) {
                (0, _) => memory.word(first, end - 8)?,
                (_, 13..) => memory.word(values, 8 + index * 8)?,
                _ => memory.word(values, index * 8)?,
            };
            if value != 0 {
                found.push((memory.word(first, end - 16)?, value));
            }
        }
        Some(found)
    }
}

fn is_among(name: &[u8], starts: &[&str]) -> bool {
    starts
        .iter()
        .any(|start| name.starts_with(start.as_bytes()))
}
