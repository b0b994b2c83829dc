//! The cryptography of TLS connections and certificate checks.

use std::sync::{Arc, LazyLock};

use rustls::crypto::{CryptoProvider, ring};

/// Returns the cryptography of ring, with AES-128-GCM and X25519 preferred for their speed.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but the alternative is a large C library"
)]
pub(super) fn provider() -> &'static Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        Arc::new(CryptoProvider {
            cipher_suites: vec![
                ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
                ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
            ],
            // The default prefers P-384, which takes most of the time of a handshake.
            kx_groups: vec![
                ring::kx_group::X25519,
                ring::kx_group::SECP256R1,
                ring::kx_group::SECP384R1,
            ],
            ..ring::default_provider()
        })
    });
    &PROVIDER
}
