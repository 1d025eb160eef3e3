//! Adapts the leaf certificates that Go (and so etcd) accepts but `webpki` rejects: those of X.509
//! version 1, and those with `CA:TRUE`.
//!
//! `webpki` gets a patched copy that differs in that one field, so it still applies all its other
//! checks:
//!
//! ```text
//!   version 1, nothing after the key   ──>  version 3, no extensions
//!   CA:TRUE                            ──>  CA:FALSE
//! ```
//!
//! The issuer has signed the original bytes, so [`OriginalBytesAlgorithm`] verifies the signature
//! over those. A patched copy is never a CA, so it cannot be misused as an intermediate.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_parser::asn1_rs::FromDer;
use x509_parser::certificate::TbsCertificate;
use x509_parser::oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS;

use super::encoding::{BOOLEAN, INTEGER, SEQUENCE, contents};

/// The DER encoding of a certificate's version field for X.509 version 3.
const VERSION_3: [u8; 5] = [0xa0, 3, 2, 1, 2];

/// The other end's own certificate, in a form that `webpki` accepts. etcd accepts such a
/// certificate with X.509 version 1 or `CA:TRUE`, but `webpki` does not, so that field is changed
/// in a copy.
#[derive(Debug)]
pub(super) struct AdaptedLeaf<'a> {
    pub(super) der: CertificateDer<'a>,
    /// Set if `der` was modified so that `webpki` accepts it: the `TBSCertificate` of the modified
    /// certificate, and that of the original. The issuer's signature is valid only for the
    /// original, so verification substitutes it.
    signed: Option<(Vec<u8>, &'a [u8])>,
}

/// A signature algorithm that verifies a leaf certificate's signature over its original bytes.
/// `webpki` may have been given a copy with a changed version or CA flag, for which the issuer's
/// signature would not match.
#[derive(Debug)]
pub(super) struct OriginalBytesAlgorithm<'a> {
    pub(super) leaf: &'a AdaptedLeaf<'a>,
    pub(super) algorithm: &'a dyn SignatureVerificationAlgorithm,
}

impl<'a> AdaptedLeaf<'a> {
    /// Wraps a leaf certificate. If it has X.509 version 1 or `CA:TRUE`, which etcd accepts and
    /// `webpki` rejects, makes a copy with that field changed. Any other certificate, even a
    /// malformed one, stays unchanged.
    pub(super) fn new(der: &'a [u8]) -> AdaptedLeaf<'a> {
        AdaptedLeaf::patched_copy(der).unwrap_or(AdaptedLeaf { der: der.into(), signed: None })
    }

    /// Returns a copy of the certificate that `webpki` accepts as a leaf: with version 1 changed to
    /// 3, or `CA:TRUE` to `CA:FALSE`. Returns `None` if neither applies, or the certificate cannot
    /// be parsed.
    fn patched_copy(mut der: &'a [u8]) -> Option<AdaptedLeaf<'a>> {
        let parts = contents(SEQUENCE, &mut der).filter(|_| der.is_empty())?;
        let mut signature = parts;
        let fields = contents(SEQUENCE, &mut signature)?;
        let original = parts.strip_suffix(signature)?;
        let (_, parsed) = TbsCertificate::from_der(original).ok()?;
        let changed = with_version(fields, &parsed).or_else(|| without_ca(fields, &parsed))?;
        let copy = sequence(&[&changed]);
        Some(AdaptedLeaf {
            der: sequence(&[&copy, signature]).into(),
            signed: Some((copy, original)),
        })
    }
}

/// Returns `fields`, the contents of a version 1 `TBSCertificate`, with a version field for X.509
/// version 3 in front, since `webpki` accepts only that version. Returns `None` for any other
/// certificate.
fn with_version(fields: &[u8], parsed: &TbsCertificate<'_>) -> Option<Vec<u8>> {
    // Change the version only if nothing follows the public key. Go, and so etcd, ignores
    // extensions in a version 1 certificate, and marking it as version 3 would make them take
    // effect.
    let ends_with_key = parsed.public_key().raw.as_ptr_range().end == fields.as_ptr_range().end;
    (fields.starts_with(&[INTEGER]) && ends_with_key).then(|| [&VERSION_3, fields].concat())
}

/// Returns `fields`, the contents of a `TBSCertificate`, with `CA:TRUE` changed to `CA:FALSE`,
/// since `webpki` rejects a CA as a leaf. Returns `None` if they have no `CA:TRUE`.
fn without_ca(fields: &[u8], parsed: &TbsCertificate<'_>) -> Option<Vec<u8>> {
    let constraints = parsed.get_extension_unique(&OID_X509_EXT_BASIC_CONSTRAINTS).ok()??;
    let [SEQUENCE, 0..0x80, BOOLEAN, 1, is_ca @ 0xff, ..] = constraints.value else { return None };
    let mut changed = fields.to_vec();
    changed[fields.element_offset(is_ca)?] = 0;
    Some(changed)
}

fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    yasna::construct_der(|der| {
        der.write_sequence(|writer| writer.next().write_der(&parts.concat()))
    })
}

impl SignatureVerificationAlgorithm for OriginalBytesAlgorithm<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = match &self.leaf.signed {
            Some((copy, original)) if copy == message => original,
            _ => message,
        };
        self.algorithm.verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}
