//! SHA-256 of each row of a table whose columns the caller gives. It knows no format.

use sha2::{Digest, Sha256};

/// Return the joined digests of the rows, or `None` if the columns differ in length.
pub fn sha256_rows(columns: &[Vec<&[u8]>]) -> Option<Vec<u8>> {
    let rows = columns.first().map_or(0, Vec::len);
    if columns.iter().any(|column| column.len() != rows) {
        return None;
    }
    let mut digests = Vec::with_capacity(rows * Sha256::output_size());
    for row in 0..rows {
        let mut hash = Sha256::new();
        for column in columns {
            hash.update(column[row]);
        }
        digests.extend_from_slice(&hash.finalize());
    }
    Some(digests)
}
