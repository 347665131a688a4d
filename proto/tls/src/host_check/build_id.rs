//! Tells two builds of one version apart, by the build id that the linker writes into the program.
//!
//! The id is a hash of the linked program. It survives `strip`, and depends on neither the time
//! nor the commit.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

/// The id is shortened to this length.
const SHOWN_BYTES: usize = 6;
/// A 64-bit, little-endian ELF file.
const MAGIC: &[u8] = b"\x7fELF\x02\x01";
const PROGRAM_HEADER_BYTES: u64 = 56;
const PT_NOTE: u64 = 4;
/// The note's type `NT_GNU_BUILD_ID` and its owner. The id follows them.
const NOTE_TAG: &[u8] = b"\x03\0\0\0GNU\0";
const MAX_NOTES_BYTES: u64 = 4096;

/// The running program's id in hexadecimal, even if its file has been replaced.
pub fn current() -> Option<&'static str> {
    static ID: LazyLock<Option<String>> =
        LazyLock::new(|| read(&File::open("/proc/self/exe").ok()?));
    ID.as_deref()
}

/// The offsets are those of `Elf64_Ehdr` and `Elf64_Phdr` in elf(5).
fn read(program: &File) -> Option<String> {
    let bytes = |offset: u64, length: u64| {
        let mut buffer = vec![0; length as usize];
        program.read_exact_at(&mut buffer, offset).ok()?;
        Some(buffer)
    };
    let number = |field: &[u8]| field.iter().rfold(0, |sum, it| (sum << 8) | u64::from(*it));
    let header = bytes(0, 64).filter(|header| header.starts_with(MAGIC))?;
    let count = number(&header[56..58]);
    bytes(number(&header[32..40]), count * PROGRAM_HEADER_BYTES)?
        .as_chunks::<{ PROGRAM_HEADER_BYTES as usize }>()
        .0
        .iter()
        .filter(|segment| number(&segment[..4]) == PT_NOTE)
        .find_map(|segment| {
            let length = number(&segment[32..40]).min(MAX_NOTES_BYTES);
            let notes = bytes(number(&segment[8..16]), length)?;
            let mut places = notes.windows(NOTE_TAG.len() + SHOWN_BYTES).step_by(4);
            let id = places.find_map(|place| place.strip_prefix(NOTE_TAG))?;
            Some(id.iter().map(|byte| format!("{byte:02x}")).collect())
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_build_id_is_found_behind_another_note_but_not_in_a_truncated_file() {
        let other = b"\x04\0\0\0\x04\0\0\0\x01\0\0\0GNU\0none";
        let own = b"\x04\0\0\0\x08\0\0\0\x03\0\0\0GNU\0\x01\x23\x45\x67\x89\xab\xcd\xef";
        let notes = [&other[..], &own[..]].concat();
        let (segment_at, notes_at) = (64, 120);
        let file = tempfile::tempfile().unwrap();
        let put = |offset: u64, bytes: &[u8]| file.write_all_at(bytes, offset).unwrap();
        put(0, MAGIC);
        put(32, &[segment_at as u8]);
        put(56, &[1]);
        put(segment_at, &[PT_NOTE as u8]);
        put(segment_at + 8, &[notes_at as u8]);
        put(segment_at + 32, &[notes.len() as u8]);
        put(notes_at, &notes);
        assert_eq!(read(&file).as_deref(), Some("0123456789ab"));
        for length in [notes_at + 1, segment_at + 1, 0] {
            file.set_len(length).unwrap();
            assert_eq!(read(&file), None);
        }
    }
}
