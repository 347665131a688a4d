//! Mode pages (SPC-5 §7.5, SBC-4 §6.5): read-write error recovery 01h, caching 08h, control 0Ah,
//! informational exceptions control 1Ch. Only D_SENSE and SWP in the control page can be changed.

pub use client_export::change::Settings as Modes;
use client_export::state::ExportState;

use super::be;
use super::sense::Sense;
use crate::block::DeviceInfo;

/// DPOFUA: DPO and FUA are supported.
const DEVICE_SPECIFIC: u8 = 0x10;

/// A changeable bit of the control page.
struct ControlBit {
    byte: usize,
    mask: u8,
}

const D_SENSE: ControlBit = ControlBit {
    byte: 2,
    mask: 0x04,
};
const SWP: ControlBit = ControlBit {
    byte: 4,
    mask: 0x08,
};

const CHANGEABLE: Modes = Modes {
    descriptor_sense: true,
    write_protect: true,
};

fn pages(info: &DeviceInfo, page: u8, modes: Modes, changeable: bool) -> Option<Vec<u8>> {
    let mut recovery = vec![0x01, 0x0a, 0xc0, 0, 0, 0, 0, 0, 0, 0, 0, 0]; // AWRE, ARRE
    let mut caching = vec![0; 20];
    caching[..3].copy_from_slice(&[0x08, 0x12, if info.write_cache { 0x04 } else { 0 }]);
    let mut control = vec![0x0a, 0x0a, 0x02, 0x10, 0, 0x40, 0, 0, 0xff, 0xff, 0, 0]; // GLTSD, unrestricted reordering, TAS
    let mut exceptions = vec![0x1c, 0x0a, 0x08, 0, 0, 0, 0, 0, 0, 0, 0, 0]; // DEXCPT
    if changeable {
        for page in [&mut recovery, &mut caching, &mut control, &mut exceptions] {
            page[2..].fill(0);
        }
    }
    for (bit, is_set) in [
        (D_SENSE, modes.descriptor_sense),
        (SWP, modes.write_protect),
    ] {
        control[bit.byte] |= if is_set { bit.mask } else { 0 };
    }
    match page {
        0x01 => Some(recovery),
        0x08 => Some(caching),
        0x0a => Some(control),
        0x1c => Some(exceptions),
        0x3f => Some([recovery, caching, control, exceptions].concat()),
        _ => None,
    }
}

/// The complete MODE SENSE data. The caller truncates it to the allocation length.
///
/// # Errors
/// The page or subpage does not exist, or saved values were requested, which are not supported.
pub fn sense(
    info: &DeviceInfo,
    long: bool,
    no_descriptor: bool,
    long_lba: bool,
    control: u8,
    page: u8,
    subpage: u8,
) -> Result<Vec<u8>, Sense> {
    sense_of(
        &ExportState::default(),
        info,
        long,
        no_descriptor,
        long_lba,
        control,
        page,
        subpage,
    )
}

/// Like [`sense`], for a logical unit in this state.
pub(super) fn sense_of(
    unit: &ExportState,
    info: &DeviceInfo,
    long: bool,
    no_descriptor: bool,
    long_lba: bool,
    control: u8,
    page: u8,
    subpage: u8,
) -> Result<Vec<u8>, Sense> {
    if control == 3 {
        return Err(Sense::NO_SAVING);
    }
    if subpage != 0 && !(subpage == 0xff && page == 0x3f) {
        return Err(Sense::in_cdb(3));
    }
    let modes = [unit.settings(), CHANGEABLE, Modes::default()][usize::from(control % 3)];
    let pages = pages(info, page, modes, control == 1).ok_or(Sense::in_cdb(2))?;
    let blocks = info.bytes / u64::from(unit.block_bytes());
    let descriptor = match (no_descriptor, long && long_lba) {
        (true, _) => vec![],
        (false, false) => {
            let mut d = u32::try_from(blocks)
                .unwrap_or(u32::MAX)
                .to_be_bytes()
                .to_vec();
            d.extend(unit.block_bytes().to_be_bytes());
            d
        }
        (false, true) => {
            let mut d = blocks.to_be_bytes().to_vec();
            d.extend([0; 4]);
            d.extend(unit.block_bytes().to_be_bytes());
            d
        }
    };
    let mut data = if long {
        let len = 6 + descriptor.len() + pages.len();
        let mut header = (len as u16).to_be_bytes().to_vec();
        header.extend([0, DEVICE_SPECIFIC, u8::from(descriptor.len() == 16), 0]);
        header.extend((descriptor.len() as u16).to_be_bytes());
        header
    } else {
        let len = 3 + descriptor.len() + pages.len();
        vec![len as u8, 0, DEVICE_SPECIFIC, descriptor.len() as u8]
    };
    data.extend(descriptor);
    data.extend(pages);
    Ok(data)
}

/// Sets the WP bit in the header of MODE SENSE data (SBC-4 §6.5.1).
pub(super) fn set_write_protected(data: &mut [u8], long: bool) {
    data[if long { 3 } else { 2 }] |= 0x80;
}

/// Checks a MODE SELECT parameter list.
///
/// # Errors
/// The list is truncated or changes a value that is not changeable.
pub fn select(info: &DeviceInfo, long: bool, list: &[u8]) -> Result<(), Sense> {
    selected(&ExportState::default(), info, long, list).map(drop)
}

/// Like [`select`], for a logical unit in this state. Returns the values that the list asks for.
pub(super) fn selected(
    unit: &ExportState,
    info: &DeviceInfo,
    long: bool,
    list: &[u8],
) -> Result<Modes, Sense> {
    let mut modes = unit.settings();
    if list.is_empty() {
        return Ok(modes);
    }
    let (header, descriptors) = match long {
        true if list.len() >= 8 => (8, usize::from(u16::from_be_bytes([list[6], list[7]]))),
        false if list.len() >= 4 => (4, usize::from(list[3])),
        _ => return Err(Sense::PARAMETER_LENGTH),
    };
    let mut at = header + descriptors;
    if at > list.len() {
        return Err(Sense::PARAMETER_LENGTH);
    }
    // Either form of block descriptor ends with the block length.
    if matches!(descriptors, 8 | 16)
        && ![0, unit.block_bytes().into()].contains(&be(list, at - 3, 3))
    {
        return Err(Sense::in_list(at as u16 - 3));
    }
    while at < list.len() {
        let number = list[at] & 0x3f;
        let page = |modes| match pages(info, number, modes, false) {
            Some(page) if number != 0x3f => Ok(page),
            _ => Err(Sense::in_list(at as u16)),
        };
        let Some(given) = list.get(at..at + page(modes)?.len()) else {
            return Err(Sense::PARAMETER_LENGTH);
        };
        if number == 0x0a {
            let is_set = |bit: ControlBit| given[bit.byte] & bit.mask != 0;
            modes = Modes {
                descriptor_sense: is_set(D_SENSE),
                write_protect: is_set(SWP),
            };
        }
        let allowed = page(modes)?;
        if let Some(wrong) = (1..given.len()).find(|&i| given[i] != allowed[i]) {
            return Err(Sense::in_list((at + wrong) as u16));
        }
        at += given.len();
    }
    Ok(modes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(write_cache: bool) -> DeviceInfo {
        DeviceInfo {
            id: uuid::Uuid::nil(),
            name: String::new(),
            bytes: 1 << 20,
            chunk: 65536,
            write_cache,
        }
    }

    #[test]
    fn caching_page_reports_the_write_cache() {
        for cache in [false, true] {
            let data = sense(&info(cache), false, true, false, 0, 8, 0).unwrap();
            assert_eq!((data[0], data[2], data[4]), (23, 0x10, 8));
            assert_eq!(data[6] & 4 != 0, cache);
        }
        let data = sense(&info(true), false, true, false, 1, 8, 0).unwrap();
        assert_eq!(data[6], 0, "not changeable");
    }

    #[test]
    fn all_pages_have_consistent_lengths() {
        let six = sense(&info(true), false, false, false, 0, 0x3f, 0).unwrap();
        assert_eq!(usize::from(six[0]) + 1, six.len());
        let ten = sense(&info(true), true, false, true, 0, 0x3f, 0xff).unwrap();
        assert_eq!(
            usize::from(u16::from_be_bytes([ten[0], ten[1]])) + 2,
            ten.len()
        );
        assert_eq!(
            sense(&info(true), false, false, false, 3, 8, 0),
            Err(Sense::NO_SAVING)
        );
        assert_eq!(
            sense(&info(true), false, false, false, 0, 2, 0),
            Err(Sense::in_cdb(2))
        );
        // MODE SELECT accepts exactly the data that MODE SENSE returned.
        assert_eq!(select(&info(true), false, &six), Ok(()));
        assert_eq!(select(&info(false), false, &six), Err(Sense::in_list(26)));
    }
}
