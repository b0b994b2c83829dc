//! The cryptography of TLS connections and certificate checks.

use std::sync::{Arc, LazyLock};

use rustls::crypto::{CryptoProvider, ring};

/// Returns the cryptography of ring, with X25519 and preferably AES-128-GCM, for their speed.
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
            // A rustls server chooses P-384 whenever both sides support it. That costs most of the
            // time of a handshake, and a second round trip for another key share.
            kx_groups: vec![ring::kx_group::X25519],
            ..ring::default_provider()
        })
    });
    &PROVIDER
}
