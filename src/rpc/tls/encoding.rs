//! Checks the DER encoding of a certificate as strictly as Go's `crypto/x509`, which etcd uses, and
//! only for the fields that Go parses. `x509-parser` is more lenient: it ignores the class of most
//! tags, and silently ends a list at its first malformed item.
//!
//! The expected structures follow RFC 5280, appendix A. They are constants, so they bound the depth
//! of the recursion regardless of the input.

use DerShape::{Each, Items, One, Optional, Value};
use x509_parser::extensions::X509Extension;
use x509_parser::oid_registry::{self as oid, Oid};

pub(super) const BOOLEAN: u8 = 1;
pub(super) const INTEGER: u8 = 2;
const BIT_STRING: u8 = 3;
const OCTET_STRING: u8 = 4;
const OBJECT_ID: u8 = 6;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
pub(super) const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const URI: u8 = 0x86;

/// A pattern for the next DER elements. An element may have more contents after those that its
/// pattern describes.
#[derive(Clone, Copy)]
enum DerShape {
    /// An element with this tag, whose contents begin with these shapes.
    One(u8, &'static [DerShape]),
    /// An element whose tag and contents pass this test.
    Value(fn(u8, &[u8]) -> bool),
    /// This shape, if the next element has this tag.
    Optional(u8, &'static DerShape),
    /// An element with this tag, whose children all have this shape.
    Items(u8, &'static DerShape),
    /// Zero or more consecutive elements with this tag.
    Each(u8),
}

// In the shapes below, the tags 0x80, 0x81, 0xa0 and 0xa1 are the context-specific fields [0] and
// [1] of the ASN.1 definitions.
const ANY: DerShape = Value(|_, _| true);
const ID: DerShape = Value(|tag, id| tag == OBJECT_ID && is_short_id(id));
/// An integer that is not negative, and has no redundant leading zero.
const NUMBER: DerShape =
    Value(|_, bytes| !matches!(bytes, [] | [0x80..=0xff, ..] | [0, 0..0x80, ..]));
const TIME: DerShape = Value(is_time);
const NAME: DerShape = Items(SEQUENCE, &Items(SET, &One(SEQUENCE, &[ID, ANY])));
const VALIDITY: DerShape = One(SEQUENCE, &[TIME, TIME]);
/// The start of a certificate's signed part: version, serial number, signature algorithm, issuer,
/// validity and subject.
const FIELDS: DerShape = One(SEQUENCE, &[Optional(0xa0, &ANY), ANY, ANY, NAME, VALIDITY, NAME]);

const FLAG: DerShape = Value(|_, bytes| matches!(bytes, [0 | 0xff]));
const SUBTREE: DerShape = One(SEQUENCE, &[ANY]);
const POLICY: DerShape = Value(|tag, id| tag == OBJECT_ID && is_id(id));
const ACCESS: DerShape = Items(SEQUENCE, &One(SEQUENCE, &[ID, Optional(URI, &ANY)]));
const FULL_NAME: DerShape = One(0xa0, &[One(0xa0, &[Each(URI)])]);

/// The extensions that Go's `crypto/x509` parses, each with its expected structure.
static EXTENSIONS: [(Oid<'static>, DerShape); 13] = [
    (oid::OID_PKIX_AUTHORITY_INFO_ACCESS, ACCESS),
    (oid::OID_X509_EXT_SUBJECT_KEY_IDENTIFIER, One(OCTET_STRING, &[])),
    (oid::OID_X509_EXT_KEY_USAGE, Value(|tag, bytes| tag == BIT_STRING && is_bits(bytes))),
    (oid::OID_X509_EXT_SUBJECT_ALT_NAME, Items(SEQUENCE, &ANY)),
    (
        oid::OID_X509_EXT_BASIC_CONSTRAINTS,
        One(SEQUENCE, &[Optional(BOOLEAN, &FLAG), Optional(INTEGER, &NUMBER)]),
    ),
    (
        oid::OID_X509_EXT_NAME_CONSTRAINTS,
        Value(|tag, bytes| tag == SEQUENCE && is_name_constraints(bytes)),
    ),
    (
        oid::OID_X509_EXT_CRL_DISTRIBUTION_POINTS,
        Items(SEQUENCE, &One(SEQUENCE, &[Optional(0xa0, &FULL_NAME)])),
    ),
    (oid::OID_X509_EXT_CERTIFICATE_POLICIES, Items(SEQUENCE, &One(SEQUENCE, &[POLICY]))),
    (
        oid::OID_X509_EXT_POLICY_MAPPINGS,
        Items(SEQUENCE, &One(SEQUENCE, &[One(OBJECT_ID, &[]), One(OBJECT_ID, &[])])),
    ),
    (oid::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER, One(SEQUENCE, &[Optional(0x80, &ANY)])),
    (
        oid::OID_X509_EXT_POLICY_CONSTRAINTS,
        One(SEQUENCE, &[Optional(0x80, &NUMBER), Optional(0x81, &NUMBER)]),
    ),
    (oid::OID_X509_EXT_EXTENDED_KEY_USAGE, Items(SEQUENCE, &ID)),
    (oid::OID_X509_EXT_INHIBIT_ANY_POLICY, One(INTEGER, &[])),
];

/// Returns whether the names and dates of a `TBSCertificate` are well-formed.
pub(super) fn has_valid_fields(mut der: &[u8]) -> bool {
    FIELDS.skip(&mut der).is_some()
}

/// Returns whether an extension has a valid OID, and a well-formed value if Go parses that
/// extension.
pub(super) fn is_valid(extension: &X509Extension<'_>) -> bool {
    let mut value = extension.value;
    is_short_id(extension.oid.as_bytes())
        && shape_of(extension).is_none_or(|shape| shape.skip(&mut value).is_some())
}

/// Returns whether Go's `crypto/x509` parses this extension.
pub(super) fn is_parsed_by_go(extension: &X509Extension<'_>) -> bool {
    shape_of(extension).is_some()
}

fn shape_of(extension: &X509Extension<'_>) -> Option<DerShape> {
    EXTENSIONS.iter().find(|(id, _)| *id == extension.oid).map(|(_, shape)| *shape)
}

impl DerShape {
    /// Advances `der` past this shape. Returns `None` if the input does not match it.
    fn skip(self, der: &mut &[u8]) -> Option<()> {
        match self {
            One(tag, shapes) => {
                let mut contents = contents(tag, der)?;
                shapes.iter().try_for_each(|shape| shape.skip(&mut contents))?;
            }
            Value(test) => {
                let tag = *der.first()?;
                contents(tag, der).filter(|bytes| test(tag, bytes))?;
            }
            Optional(tag, shape) if der.starts_with(&[tag]) => shape.skip(der)?,
            Optional(..) => {}
            Items(tag, shape) => {
                let mut items = contents(tag, der)?;
                while !items.is_empty() {
                    shape.skip(&mut items)?;
                }
            }
            Each(tag) => {
                while der.starts_with(&[tag]) {
                    contents(tag, der)?;
                }
            }
        }
        Some(())
    }
}

/// Advances `der` past an element with this tag, and returns its contents. As in `webpki`, the
/// length must be encoded in its shortest form, and be below 64 KiB.
pub(super) fn contents<'a>(tag: u8, der: &mut &'a [u8]) -> Option<&'a [u8]> {
    // If the low five bits are all set, the tag continues in further bytes, which is not supported.
    if tag & 0x1f == 0x1f {
        return None;
    }

    let (len, rest) = match der.strip_prefix(&[tag])? {
        [len @ 0..=0x7f, rest @ ..] | [0x81, len @ 0x80..=0xff, rest @ ..] => {
            (u16::from(*len), rest)
        }
        [0x82, high @ 1..=0xff, low, rest @ ..] => (u16::from_be_bytes([*high, *low]), rest),
        _ => return None,
    };
    *der = rest;
    der.split_off(..usize::from(len))
}

fn is_name_constraints(mut der: &[u8]) -> bool {
    const LISTS: [DerShape; 2] =
        [Optional(0xa0, &Items(0xa0, &SUBTREE)), Optional(0xa1, &Items(0xa1, &SUBTREE))];
    LISTS.iter().all(|list| list.skip(&mut der).is_some()) && der.is_empty()
}

/// Splits an OID into its components. The last byte of each is below 0x80.
fn arcs(id: &[u8]) -> impl Iterator<Item = &[u8]> {
    id.split_inclusive(|byte| *byte < 0x80)
}

/// Returns whether `id` is an OID whose components are complete and have no leading zero.
fn is_id(id: &[u8]) -> bool {
    matches!(id, [.., 0..0x80]) && arcs(id).all(|arc| arc[0] != 0x80)
}

/// Returns whether `id` is a valid OID whose components each fit into 31 bits, as Go requires.
fn is_short_id(id: &[u8]) -> bool {
    is_id(id) && arcs(id).all(|arc| (arc.len(), arc[0]) < (5, 0x88))
}

/// Returns whether `bytes` are a BIT STRING: a count of unused bits, then data in which those last
/// bits are zero.
fn is_bits(bytes: &[u8]) -> bool {
    match bytes {
        [unused @ 0..8, .., last] => last.trailing_zeros() >= u32::from(*unused),
        _ => bytes == [0],
    }
}

/// Checks the syntax of a time. `x509-parser` checks the ranges of its fields.
fn is_time(tag: u8, text: &[u8]) -> bool {
    let ([digits @ .., b'Z'] | [digits @ .., b'+' | b'-', _, _, _, _]) = text else { return false };
    matches!((tag, digits.len()), (UTC_TIME, 10 | 12) | (GENERALIZED_TIME, 14))
        && digits.iter().all(u8::is_ascii_digit)
}
