//! Fuzzes the decoding of an archive's log. The input is read as a watch response, as a log object,
//! and as the compressed content of such an object.

#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use mokv::backup::archive::{
    ArchiveSegment, ArchiveSegmentHeader, ArchivedRevision, EncodedEvents, SegmentContent,
};

/// Checks that each revision that the archiver accepts can be read back.
fn response(mut rest: EncodedEvents) {
    while let Some((revision, events)) = rest.take_revision() {
        let mut head = ArchiveSegmentHeader::default();
        head.extent.start.revision = revision;
        head.extent.end.revision = revision + 1;
        let changes = vec![ArchivedRevision { time_ms: 1, is_late: false, encoded: events.0 }];
        let content = SegmentContent { changes, ..SegmentContent::default() };
        assert_eq!(ArchiveSegment::new(head, &content).content(), Ok(content));
    }
}

fn object(mut rest: Bytes) {
    while let Ok(segment) = ArchiveSegment::take(&mut rest) {
        assert_eq!(ArchiveSegment::take(&mut segment.encode()).as_ref(), Ok(&segment));
        if let Ok(content) = segment.content() {
            assert_eq!(ArchiveSegment::new(segment.header, &content).content(), Ok(content));
        }
    }
}

fuzz_target!(|bytes: &[u8]| {
    response(EncodedEvents(Bytes::copy_from_slice(bytes)));
    // The fuzz targets replace CRC-32 by a constant, so this checksum is valid for any content.
    let empty =
        ArchiveSegment::new(ArchiveSegmentHeader::default(), &SegmentContent::default()).encode();
    let crc = &empty[12..16];
    object([&empty[..16], bytes].concat().into());

    // An uncompressed DEFLATE block that holds the input.
    let len = bytes.len().min(0x3000) as u16;
    let block =
        [&[1][..], &len.to_le_bytes(), &(!len).to_le_bytes(), &bytes[..usize::from(len)]].concat();
    object(
        [&b"MOKVARCH\x01\0\0\0"[..], crc, &u64::from(len).to_le_bytes(), &block].concat().into(),
    );
    // The header of a segment for revision 2, with that block as its content.
    let size = |tag: u8, len: u16| [tag << 3, len as u8 | 0x80, (len >> 7) as u8];
    let extent = b"\x0a\x08\x0a\x02\x08\x02\x12\x02\x08\x03";
    let head = [&extent[..], &size(6, len), &size(7, len + 5), b"\x45", crc].concat();
    object([&empty[..16], &(head.len() as u32).to_le_bytes(), &head, &block].concat().into());
});
