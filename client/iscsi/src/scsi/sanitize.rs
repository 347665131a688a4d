//! SANITIZE (SBC-4 §4.11, §5.30): its parameter list.

pub use client_export::sanitize::Erase;

use super::be;
use super::change::Change;
use super::sense::Sense;

/// Service actions.
pub(super) const OVERWRITE: u8 = 0x01;
const BLOCK_ERASE: u8 = 0x02;

/// Parses a command for a medium of `bytes` in blocks of `block` bytes. The list of an OVERWRITE
/// has over four bytes.
pub(super) fn parse(
    action: u8,
    immediate: bool,
    list: &[u8],
    bytes: u64,
    block: u64,
) -> Result<Change, Sense> {
    let erase = match action {
        OVERWRITE => {
            // The TEST field must be zero, and the OVERWRITE COUNT must not.
            if list[0] & 0x60 != 0 || list[0] & 0x1f == 0 || list[1] != 0 {
                return Err(Sense::in_list(u16::from(list[1] != 0)));
            }
            let given = list[4..]
                .get(..be(list, 2, 2) as usize)
                .filter(|it| !it.is_empty())
                .ok_or(Sense::in_list(2))?;
            let pattern = given.iter().copied().cycle().take(block as usize).collect();
            Erase::overwrite(bytes, pattern, list[0] & 0x1f, list[0] & 0x80 != 0)
        }
        BLOCK_ERASE => Erase::deallocate(bytes),
        _ => return Ok(Change::EndSanitize),
    };
    Ok(Change::Sanitize { erase, immediate })
}
