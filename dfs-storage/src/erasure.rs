//! The Reed-Solomon code of stripes. No other module uses the library that implements it.
//!
//! A stripe consists of K data chunks and M parity chunks, called its *members*. Every member is a
//! linear combination of any K other members, so encoding and decoding are the same operation. That
//! operation takes its K source members one at a time, and keeps only its outputs in memory.

use dfs_proto::status::RpcError;
use dfs_types::{
    ErrorCode,
    erasure::{ErasureCodec, Stripe},
};
use rusty_erasure::{CodeError, Coder, Matrix, MatrixError};

/// The library has rejected its input, or a result is wrong. Either indicates a bug or faulty
/// hardware.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CodecError {
    #[error("cannot set up the erasure code: {0}")]
    Matrix(#[from] MatrixError),
    #[error("cannot apply the erasure code: {0}")]
    Code(#[from] CodeError),
    #[error("the decoded data does not reproduce the parity")]
    Inconsistent,
}

impl From<CodecError> for RpcError {
    fn from(error: CodecError) -> Self {
        Self::new(ErrorCode::Internal, error.to_string())
    }
}

/// The code of one stripe. Members are identified by their index, data chunks first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StripeCode {
    codec: ErasureCodec,
    data_count: usize,
    parity_count: usize,
}

impl StripeCode {
    pub(crate) fn of(stripe: &Stripe) -> Self {
        Self {
            codec: stripe.codec,
            data_count: stripe.data_count(),
            parity_count: stripe.parity().len(),
        }
    }

    /// Starts to compute `length` bytes of each of the members `wanted` from the same range of the
    /// K members `sources`.
    pub(crate) fn combine(
        self,
        sources: &[usize],
        wanted: &[usize],
        length: usize,
    ) -> Result<MemberCombiner, CodecError> {
        let count = self.data_count;
        let generator = match self.codec {
            ErasureCodec::Cauchy => Matrix::cauchy(count, self.parity_count)?,
        };
        let data_from_sources = generator.select_rows(sources)?.invert()?;
        let coefficients = generator
            .select_rows(wanted)?
            .multiply(&data_from_sources)?;
        // The library only encodes: it expects a matrix that starts with a K by K identity matrix,
        // and computes one output for each further row. So put the coefficients after the identity
        // rows of the generator.
        let mut rows = generator.as_bytes()[..count * count].to_vec();
        rows.extend_from_slice(coefficients.as_bytes());
        let matrix = Matrix::from_bytes(count + wanted.len(), count, rows)?;
        Ok(MemberCombiner {
            coder: rusty_erasure::coder(matrix)?,
            outputs: vec![vec![0; length]; wanted.len()],
        })
    }

    /// Like [`Self::decode_verified`], but `wanted` may also be a parity chunk. Parity is not
    /// verified here, because it is only ever computed whole, and the caller checks it against its
    /// SHA-256.
    pub(crate) fn decode(
        self,
        sources: &[(usize, Vec<u8>)],
        wanted: usize,
        length: usize,
    ) -> Result<Vec<u8>, CodecError> {
        if wanted < self.data_count {
            return self.decode_verified(sources, wanted, length);
        }
        let indexes: Vec<usize> = sources.iter().map(|(index, _)| *index).collect();
        let mut combiner = self.combine(&indexes, &[wanted], length)?;
        for (position, (_, data)) in sources.iter().enumerate() {
            combiner.add(position, data)?;
        }
        Ok(combiner.finish().swap_remove(0))
    }

    /// Returns `length` bytes of the data chunk `wanted`, from the same range of the K members in
    /// `sources`. A source that ends earlier counts as padded with zeros.
    ///
    /// The block checksums of a chunk are lost together with the chunk, so nothing exists to check
    /// a decoded range against. Instead, the result is encoded again, and must reproduce every
    /// parity chunk among the sources. Only the original data does that.
    fn decode_verified(
        self,
        sources: &[(usize, Vec<u8>)],
        wanted: usize,
        length: usize,
    ) -> Result<Vec<u8>, CodecError> {
        let indexes: Vec<usize> = sources.iter().map(|(index, _)| *index).collect();
        let all_data: Vec<usize> = (0..self.data_count).collect();
        let mut absent = all_data.clone();
        absent.retain(|index| !indexes.contains(index));
        let mut decoder = self.combine(&indexes, &absent, length)?;
        for (position, (_, data)) in sources.iter().enumerate() {
            decoder.add(position, data)?;
        }
        let mut decoded: Vec<(usize, Vec<u8>)> = absent.into_iter().zip(decoder.finish()).collect();

        let (data, parity): (Vec<_>, Vec<_>) = sources
            .iter()
            .partition(|(index, _)| *index < self.data_count);
        let parity_indexes: Vec<usize> = parity.iter().map(|(index, _)| *index).collect();
        let mut encoder = self.combine(&all_data, &parity_indexes, length)?;
        for (index, bytes) in data.into_iter().chain(&decoded) {
            encoder.add(*index, bytes)?;
        }
        let is_consistent = encoder
            .finish()
            .iter()
            .zip(parity)
            .all(|(computed, (_, stored))| stored.get(..length) == Some(computed));
        match decoded.iter().position(|(index, _)| *index == wanted) {
            Some(at) if is_consistent => Ok(decoded.swap_remove(at).1),
            _ => Err(CodecError::Inconsistent),
        }
    }
}

/// Members that are being computed; see [`StripeCode::combine`].
pub(crate) struct MemberCombiner {
    coder: Coder,
    outputs: Vec<Vec<u8>>,
}

impl MemberCombiner {
    /// Adds the source at `position` in the list of sources. Each must be added once. Bytes beyond
    /// the length of the outputs are ignored, and missing ones count as zeros.
    pub(crate) fn add(&mut self, position: usize, data: &[u8]) -> Result<(), CodecError> {
        let length = data.len().min(self.outputs.first().map_or(0, Vec::len));
        if length == 0 {
            return Ok(());
        }
        let outputs = self.outputs.iter_mut();
        let mut outputs: Vec<&mut [u8]> = outputs.map(|output| &mut output[..length]).collect();
        Ok(self.coder.update(position, &data[..length], &mut outputs)?)
    }

    /// Returns the members in the order in which they were requested.
    pub(crate) fn finish(self) -> Vec<Vec<u8>> {
        self.outputs
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::checksum::sha256;

    use super::*;

    /// Not a multiple of any vector width.
    const LENGTH: usize = 1031;

    fn code(data_count: usize, parity_count: usize) -> StripeCode {
        StripeCode {
            codec: ErasureCodec::Cauchy,
            data_count,
            parity_count,
        }
    }

    /// Returns all members. The data chunks get shorter by 100 bytes each.
    fn encode(code: StripeCode) -> Vec<Vec<u8>> {
        let data: Vec<usize> = (0..code.data_count).collect();
        let parity: Vec<usize> = (code.data_count..code.data_count + code.parity_count).collect();
        let content = |index: &usize| {
            let byte = |offset: usize| ((offset * offset + 7 * offset + 31 * index) % 251) as u8;
            (0..LENGTH - 100 * index).map(byte).collect()
        };
        let mut members: Vec<Vec<u8>> = data.iter().map(content).collect();
        let mut encoder = code.combine(&data, &parity, LENGTH).expect("valid");
        for (index, member) in members.iter().enumerate() {
            encoder.add(index, member).expect("adds");
        }
        members.extend(encoder.finish());
        members
    }

    /// The hashes cover the concatenated parity that `ec_encode_data` of ISA-L 2.30.0 computes from
    /// `gf_gen_cauchy1_matrix` and the padded data. Stored stripes depend on them.
    #[test]
    fn parity_equals_that_of_isa_l() {
        for (data_count, parity_count, expected) in [
            (
                1,
                2,
                "2d6b07d8988c645001f9f8205e06315cab5b9d31a756bf7d274914633464f6eb",
            ),
            (
                2,
                1,
                "cc5981dc246023d4fbecb8807aedc4f2109ee0e0e9f7cffaaffeb68daa7ea927",
            ),
            (
                3,
                2,
                "b04cf62fd8672662310b3148d92d5eb92c5e48ae8baf5d430285c544663ce7b2",
            ),
            (
                4,
                2,
                "7a5f28e89ad7d1d993858ec08dd9442c3ec4e24771497ff29fea53467393030e",
            ),
            (
                6,
                3,
                "5bb0835b8eca9c34f333e71d9a125b507ecd37682efe1ebc88f227bcc424554d",
            ),
            (
                10,
                4,
                "6935422ce6a18b417f7018bd452a40459f352afd865c4cbb333cd09f847f3646",
            ),
        ] {
            let members = encode(code(data_count, parity_count));
            let hash = sha256(&members[data_count..].concat());
            let hash: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(hash, expected, "{data_count}+{parity_count}");
        }
    }

    #[test]
    fn any_k_members_determine_the_others() {
        for (data_count, parity_count) in [(1, 2), (2, 1), (4, 2), (6, 3), (10, 4)] {
            let code = code(data_count, parity_count);
            let members = encode(code);
            let patterns = 0_u32..1 << members.len();
            for pattern in patterns.filter(|bits| bits.count_ones() as usize == data_count) {
                let (sources, lost): (Vec<usize>, Vec<usize>) =
                    (0..members.len()).partition(|index| pattern & 1 << index != 0);
                let mut decoder = code.combine(&sources, &lost, LENGTH).expect("valid");
                for (position, index) in sources.iter().enumerate() {
                    decoder.add(position, &members[*index]).expect("adds");
                }
                let ranges: Vec<_> = sources.iter().map(|i| (*i, members[*i].clone())).collect();
                for (index, rebuilt) in lost.into_iter().zip(decoder.finish()) {
                    let member = &members[index];
                    assert!(rebuilt.starts_with(member), "{pattern:b}: {index}");
                    if index < data_count {
                        let decoded = code.decode_verified(&ranges, index, member.len());
                        assert!(decoded.expect("decodes") == *member, "{pattern:b}: {index}");
                    }
                }
            }
        }
    }
}
