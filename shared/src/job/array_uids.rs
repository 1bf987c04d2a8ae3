//! The UUIDs of the jobs of an array. Existing logs depend on them, so they must not change.

/// UUID of a job of an array (version 8): from the array's UUID by FNV-1a and one round of
/// SplitMix64's mixer for each half. Distinct for each index of an array; as unlikely as the
/// array's own to meet another.
#[must_use]
pub fn member_uid(array: &str, index: u32) -> String {
    let mut hash: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    for byte in array.bytes() {
        hash = (hash ^ u128::from(byte)).wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013b);
    }
    let (high, low) = ((hash >> 64) as u64, hash as u64);
    let first = mix(high.wrapping_add(u64::from(index)));
    let second = mix(low ^ first);
    let uid = (u128::from(first) << 64) | u128::from(second);
    // Version and variant.
    let uid = (uid & !(0xf << 76) & !(0x3 << 62)) | (0x8 << 76) | (0x2 << 62);
    let text = format!("{uid:032x}");
    let part = |from: usize, to: usize| text.get(from..to).unwrap_or_default();
    format!(
        "{}-{}-{}-{}-{}",
        part(0, 8),
        part(8, 12),
        part(12, 16),
        part(16, 20),
        part(20, 32)
    )
}

fn mix(z: u64) -> u64 {
    let z = z.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}
