//! SHA-256 (FIPS 180-4).
//!
//! The implementation is the `sha2` crate, which uses the processor's SHA instructions. On a
//! processor without them, `sha2` falls back to portable code, which is slower than the SIMD
//! assembly of `ring`, so bulk data is hashed with `ring` there. This is the only module that may
//! use either crate for hashing.

use sha2::Digest as _;

/// Inputs of at least this many bytes count as bulk data.
const BULK_BYTES_MIN: usize = 4 << 10;

/// Returns the SHA-256 digest of `bytes`.
#[must_use]
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    if bytes.len() < BULK_BYTES_MIN {
        return sha2::Sha256::digest(bytes).into();
    }
    let mut hasher = Sha256::default();
    hasher.update(bytes);
    hasher.finish()
}

/// Whether this processor has SHA-256 instructions. Without them, hashing 1 GB takes about 4 s, a
/// hundred times as long as CRC32C.
#[must_use]
pub fn sha256_is_fast() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("sha");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("sha2");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    return false;
}

/// Incremental SHA-256 hasher for bulk data. Use [`sha256`] for short inputs.
#[derive(Clone)]
pub struct Sha256(Backend);

#[derive(Clone)]
enum Backend {
    Sha2(sha2::Sha256),
    Ring(ring::digest::Context),
}

impl Default for Sha256 {
    fn default() -> Self {
        if sha256_is_fast() {
            Self::with_sha2()
        } else {
            Self::with_ring()
        }
    }
}

impl Sha256 {
    fn with_sha2() -> Self {
        Self(Backend::Sha2(sha2::Sha256::new()))
    }

    fn with_ring() -> Self {
        let context = ring::digest::Context::new(&ring::digest::SHA256);
        Self(Backend::Ring(context))
    }

    /// Appends `bytes` to the input.
    pub fn update(&mut self, bytes: impl AsRef<[u8]>) {
        match &mut self.0 {
            Backend::Sha2(hasher) => hasher.update(bytes.as_ref()),
            Backend::Ring(context) => context.update(bytes.as_ref()),
        }
    }

    /// Returns the digest.
    #[must_use]
    pub fn finish(self) -> [u8; 32] {
        match self.0 {
            Backend::Sha2(hasher) => hasher.finalize().into(),
            Backend::Ring(context) => {
                let digest = context.finish();
                digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backends_agree() {
        // Padding and block boundaries, the bulk threshold, and a large input.
        for len in [
            0,
            1,
            55,
            56,
            63,
            64,
            65,
            BULK_BYTES_MIN - 1,
            BULK_BYTES_MIN,
            300_001,
        ] {
            let bytes: Vec<u8> = (0..len).map(|i| (i * 31 % 251) as u8).collect();
            for piece_len in [61, 4096, usize::MAX] {
                for mut hasher in [Sha256::with_sha2(), Sha256::with_ring()] {
                    for piece in bytes.chunks(piece_len) {
                        hasher.update(piece);
                    }
                    assert_eq!(hasher.finish(), sha256(&bytes), "{len} by {piece_len}");
                }
            }
        }
    }
}
