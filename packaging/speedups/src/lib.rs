//! The Python module `luxrelay_speedups`.

mod key;
mod key_cache;
mod rows;
mod verify;

/// Faster hashing and Ed25519 verification for `luxrelay`, with the verdicts of libsodium.
#[pyo3::pymodule]
mod luxrelay_speedups {
    use std::num::NonZeroUsize;

    use pyo3::exceptions::PyValueError;
    use pyo3::prelude::*;
    use pyo3::pybacked::PyBackedBytes;
    use pyo3::types::{PyBytes, PyTuple};

    use crate::verify::{self, Signed};
    use crate::{key_cache, rows};

    type Bytes<'py> = Bound<'py, PyBytes>;

    #[pymodule_export]
    const KEYS_MAX: usize = key_cache::KEYS_MAX;

    /// Return whether each (public key, message, signature) is valid. Releases the GIL.
    #[pyfunction]
    #[pyo3(signature = (batch, /))]
    #[expect(
        clippy::needless_pass_by_value,
        reason = "PyO3 passes a sequence as a Vec"
    )]
    fn verify_batch<'py>(
        py: Python<'py>,
        batch: Vec<(Bytes<'py>, Bytes<'py>, Bytes<'py>)>,
    ) -> Vec<bool> {
        // `bytes` are immutable and `batch` keeps them alive, so they need no copy.
        let borrowed: Vec<Signed> = batch
            .iter()
            .map(|(public, message, signature)| Signed {
                public: public.as_bytes(),
                message: message.as_bytes(),
                signature: signature.as_bytes(),
            })
            .collect();
        py.detach(|| verify::verify_batch(&borrowed))
    }

    /// Less than this is hashed sooner than a busy thread would give the GIL back.
    const DETACHED_BYTES_MIN: usize = 64 * 1024;

    /// The values of a column; they cannot change while the GIL is free.
    enum Column {
        Listed(Vec<PyBackedBytes>),
        Even(PyBackedBytes, NonZeroUsize),
    }

    impl Column {
        fn of(given: &Bound<'_, PyAny>) -> PyResult<Self> {
            if given.is_instance_of::<PyTuple>() {
                let (data, size) = given.extract()?;
                return Ok(Self::Even(data, size));
            }
            given.extract().map(Self::Listed)
        }

        fn values(&self) -> Vec<&[u8]> {
            match self {
                Self::Listed(values) => values.iter().map(AsRef::as_ref).collect(),
                Self::Even(data, size) => data.chunks(size.get()).collect(),
            }
        }
    }

    /// Return the joined SHA-256 digests of the rows of some columns. Releases the GIL.
    ///
    /// A column is a list of values, or a tuple of the joined values and the size of each.
    #[pyfunction]
    #[pyo3(signature = (columns, /))]
    #[expect(
        clippy::needless_pass_by_value,
        reason = "PyO3 passes a sequence as a Vec"
    )]
    fn sha256_rows<'py>(py: Python<'py>, columns: Vec<Bound<'py, PyAny>>) -> PyResult<Bytes<'py>> {
        let columns: Vec<Column> = columns.iter().map(Column::of).collect::<PyResult<_>>()?;
        let values: Vec<Vec<&[u8]>> = columns.iter().map(Column::values).collect();
        let size: usize = values.iter().flatten().map(|each| each.len()).sum();
        let digests = if size < DETACHED_BYTES_MIN {
            rows::sha256_rows(&values)
        } else {
            py.detach(|| rows::sha256_rows(&values))
        };
        let digests =
            digests.ok_or_else(|| PyValueError::new_err("the columns differ in length"))?;
        Ok(PyBytes::new(py, &digests))
    }

    /// Return the number of cached public keys, or 0 while another thread uses the cache.
    #[pyfunction]
    fn cached_keys() -> usize {
        key_cache::len()
    }
}
