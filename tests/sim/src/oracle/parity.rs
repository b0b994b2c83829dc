//! The parity of a stripe, computed from its definition and without the codec of the storage nodes.

/// Returns the parity chunk `index` of `data`: row K + `index` of the Cauchy matrix, whose entries
/// are 1 / (row + column) in GF(2^8), times the data padded with zeros.
pub(crate) fn parity_chunk(data: &[Vec<u8>], index: usize) -> Vec<u8> {
    let mut parity = vec![0; data.iter().map(Vec::len).max().unwrap_or(0)];
    for (column, chunk) in data.iter().enumerate() {
        let divisor = ((data.len() + index) ^ column) as u8;
        let mut quotients = [0; 256];
        for quotient in 0..=u8::MAX {
            quotients[usize::from(multiply(quotient, divisor))] = quotient;
        }
        for (sum, byte) in parity.iter_mut().zip(chunk) {
            *sum ^= quotients[usize::from(*byte)];
        }
    }
    parity
}

/// Multiplies modulo the polynomial 0x11d.
fn multiply(a: u8, b: u8) -> u8 {
    (0..8).rev().fold(0, |product: u8, bit| {
        let doubled = (product << 1) ^ ((product >> 7) * 0x1d);
        doubled ^ (a * ((b >> bit) & 1))
    })
}
