//! The blocks of a PEM file (RFC 7468).
//!
//! Parsers of PEM skip whatever does not look like the start of a block. That drops an authority or
//! a revocation list without a word if two files were joined without a line break between them. So
//! each block is parsed by itself here, and a block that is left over is an error.

use std::path::Path;

use rustls::pki_types::pem::PemObject;

use crate::error::TlsError;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";

/// A file's blocks, each from its first line to its last.
pub(crate) struct Pem<'a> {
    path: &'a Path,
    blocks: Vec<String>,
}

impl<'a> Pem<'a> {
    /// Splits the `bytes` of the file `path`. The text around the blocks is a comment.
    pub(crate) fn split(path: &'a Path, bytes: &[u8]) -> Result<Pem<'a>, TlsError> {
        // Each part of a joined file may have a byte-order mark, and lack its last line break.
        let text = jangada_text::decode_lossy(bytes).replace('\u{feff}', "\n");
        let text = text.replace(&format!("-----{BEGIN}"), &format!("-----\n{BEGIN}"));

        let mut pem = Pem { path, blocks: Vec::new() };
        let mut open: Option<String> = None;
        for line in text.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
            match (&mut open, line.starts_with(BEGIN)) {
                (Some(_), true) => return Err(pem.damaged(pem.blocks.len(), "it has no end")),
                (Some(block), false) => block.extend([line, "\n"]),
                (None, true) => open = Some(format!("{line}\n")),
                (None, false) if line.contains(END) => {
                    return Err(pem.damaged(pem.blocks.len(), "it has no line -----BEGIN"));
                }
                (None, false) => {}
            }
            pem.blocks.extend(open.take_if(|_| line.starts_with(END)));
        }
        match open {
            Some(_) => Err(pem.damaged(pem.blocks.len(), "it has no end")),
            None => Ok(pem),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Whether a block is a private key with a passphrase, in PKCS #8 or in OpenSSL's older form.
    pub(crate) fn has_encrypted_key(&self) -> bool {
        let is_encrypted = |block: &String| {
            label(block) == "ENCRYPTED PRIVATE KEY" || block.contains("Proc-Type: 4,ENCRYPTED")
        };
        self.blocks.iter().any(is_encrypted)
    }

    /// Decodes the blocks whose labels are `wanted`.
    pub(crate) fn decode<T: PemObject>(&self, wanted: &[&str]) -> Result<Vec<T>, TlsError> {
        let blocks = self.blocks.iter().enumerate();
        blocks
            .filter(|(_, block)| wanted.contains(&label(block)))
            .map(|(place, block)| {
                T::from_pem_slice(block.as_bytes()).map_err(|error| self.damaged(place, error))
            })
            .collect()
    }

    /// Names the blocks that are not `expected` in the log. Go skips them, so they stop no start.
    pub(crate) fn warn_of_others(&self, expected: &[&[&str]]) {
        let labels = self.blocks.iter().map(|block| label(block));
        for label in labels.filter(|label| !expected.iter().any(|known| known.contains(label))) {
            let file = self.path.display();
            tracing::warn!(%file, label, "a block of this PEM file has no effect here");
        }
    }

    fn damaged(&self, place: usize, problem: impl std::fmt::Display) -> TlsError {
        let problem = format!("block {} is damaged: {problem}", place + 1);
        TlsError::content(self.path, "whole blocks of PEM", problem)
    }
}

/// The kind of a block, such as `CERTIFICATE`.
fn label(block: &str) -> &str {
    block[BEGIN.len()..].split("-----").next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::CertificateDer;

    use super::*;

    const BLOCK: &str = "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----";

    fn count(text: &str) -> Result<usize, String> {
        let pem = Pem::split(Path::new("a.pem"), text.as_bytes());
        let blocks = pem.and_then(|pem| pem.decode::<CertificateDer>(&["CERTIFICATE"]));
        blocks.map(|blocks| blocks.len()).map_err(|error| error.to_string())
    }

    #[test]
    fn joined_files_keep_all_their_blocks() {
        for joint in ["", "\n", "\r\n", "\u{feff}", " \n\n  ", "\nsubject=CN=a\n"] {
            assert_eq!(count(&[BLOCK; 3].join(joint)), Ok(3), "{joint:?}");
        }
    }

    #[test]
    fn a_block_in_a_comment_is_not_read() {
        assert_eq!(count(&format!("# {}\n{BLOCK}", BLOCK.replace('\n', "\n# "))), Ok(1));
    }

    #[test]
    fn a_damaged_block_is_named() {
        let (head, tail) = BLOCK.split_at(30);
        for damaged in [head, tail, &format!("#{BLOCK}"), &BLOCK.replace("AQ", "A?")] {
            for rest in ["", BLOCK] {
                let error = count(&format!("{BLOCK}\n{damaged}\n{rest}")).expect_err(damaged);
                assert!(error.contains("block 2 is damaged"), "{error}");
            }
        }
    }
}
