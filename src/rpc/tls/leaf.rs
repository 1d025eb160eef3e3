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

/// The first certificate of a chain, patched if necessary so that `webpki` accepts its form.
#[derive(Debug)]
pub(super) struct AdaptedLeaf<'a> {
    pub(super) der: CertificateDer<'a>,
    /// If `der` is a patched copy: the signed part (`TBSCertificate`) of the copy, and that of the
    /// original.
    signed: Option<(Vec<u8>, &'a [u8])>,
}

/// Wraps a signature algorithm, and verifies the signature of a patched leaf over its original
/// bytes.
#[derive(Debug)]
pub(super) struct OriginalBytesAlgorithm<'a> {
    pub(super) leaf: &'a AdaptedLeaf<'a>,
    pub(super) algorithm: &'a dyn SignatureVerificationAlgorithm,
}

impl<'a> AdaptedLeaf<'a> {
    /// Patches a certificate of version 1 or with `CA:TRUE`. Any other certificate, even a
    /// malformed one, stays unchanged.
    pub(super) fn new(der: &'a [u8]) -> AdaptedLeaf<'a> {
        AdaptedLeaf::patched_copy(der).unwrap_or(AdaptedLeaf { der: der.into(), signed: None })
    }

    /// Returns the patched certificate, or `None` if it needs no patch or cannot be parsed.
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

/// Returns the signed `fields` of a version 1 certificate, marked as version 3. Returns `None` for
/// any other certificate.
fn with_version(fields: &[u8], parsed: &TbsCertificate<'_>) -> Option<Vec<u8>> {
    // Patch only a certificate that ends with its public key. Go ignores extensions in version 1,
    // and marking it as version 3 would make them take effect.
    let ends_with_key = parsed.public_key().raw.as_ptr_range().end == fields.as_ptr_range().end;
    (fields.starts_with(&[INTEGER]) && ends_with_key).then(|| [&VERSION_3, fields].concat())
}

/// Returns the signed `fields` with `CA:TRUE` changed to `CA:FALSE`, or `None` if they have no
/// `CA:TRUE`.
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
