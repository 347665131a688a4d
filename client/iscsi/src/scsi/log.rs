//! Log pages (SPC-5 §7.3): the write and read error counters 02h and 03h, and informational
//! exceptions 2Fh.

use client_export::state::{Counter, Counters};

use super::sense::Sense;

const PAGES: [u8; 4] = [0x00, 0x02, 0x03, 0x2f];

/// A log page, from the parameter code `first`. Only the cumulative values (`control` 01b) are ever
/// above zero.
pub(super) fn page(
    counters: &Counters,
    control: u8,
    page: u8,
    subpage: u8,
    first: u16,
) -> Result<Vec<u8>, Sense> {
    let counters = if control == 1 {
        *counters
    } else {
        Counters::default()
    };
    // Each parameter is its code, its control byte and its value.
    let from_first = |parameters: &[(u8, u8, &[u8])]| {
        let wanted = parameters
            .iter()
            .filter(|(code, ..)| u16::from(*code) >= first);
        let encoded = wanted.map(|(code, control, value)| {
            [&[0, *code, *control, value.len() as u8], *value].concat()
        });
        Some(encoded.flatten().collect::<Vec<_>>())
            .filter(|body| !body.is_empty())
            .ok_or(Sense::in_cdb(5))
    };
    // Total bytes processed, and total uncorrected errors.
    let counter = |it: Counter| {
        from_first(&[
            (5, 0x20, &it.bytes.to_be_bytes()),
            (6, 0x20, &it.errors.to_be_bytes()),
        ])
    };
    let body = match (page, subpage) {
        (0x00, 0) => PAGES.to_vec(),
        (0x00, 0xff) => [0, 0, 0, 0xff]
            .into_iter()
            .chain(PAGES[1..].iter().flat_map(|page| [*page, 0]))
            .collect(),
        (0x02, 0) => counter(counters.written)?,
        (0x03, 0) => counter(counters.read)?,
        // No failure is predicted, and there is no temperature.
        (0x2f, 0) => from_first(&[(0, 0x23, &[0, 0, 0xff, 0])])?,
        _ => return Err(Sense::in_cdb(if PAGES.contains(&page) { 3 } else { 2 })),
    };
    // DS: nothing can be saved. SPF: the page has a subpage code.
    let header = [
        0x80 | u8::from(subpage != 0) << 6 | page,
        subpage,
        0,
        body.len() as u8,
    ];
    Ok([&header[..], &body].concat())
}
