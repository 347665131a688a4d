//! The value of a pool's `lvm` key.

use std::fmt;
use std::str::FromStr;

/// LVM's limit for the name of a volume group or logical volume.
const MAX_NAME_BYTES: usize = 127;

/// A volume group (`VG`) or a thin pool in one (`VG/THINPOOL`). Both names are safe as arguments of
/// LVM commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    group: String,
    thin_pool: Option<String>,
}

/// Text that is neither `VG` nor `VG/THINPOOL`.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0:?} is not VG or VG/THINPOOL: give names as `vgs` and `lvs` print them (letters, digits and \"+_.-\"), \
     not a device path"
)]
pub struct BadTarget(String);

impl Target {
    /// The volume group's name.
    pub fn group(&self) -> &str {
        &self.group
    }

    /// The thin pool's name; `None` for thick volumes.
    pub fn thin_pool(&self) -> Option<&str> {
        self.thin_pool.as_deref()
    }
}

impl FromStr for Target {
    type Err = BadTarget;

    fn from_str(text: &str) -> Result<Self, BadTarget> {
        let (group, thin_pool) = text
            .split_once('/')
            .map_or((text, None), |(group, pool)| (group, Some(pool)));
        if !is_valid_name(group) || !thin_pool.is_none_or(is_valid_name) {
            return Err(BadTarget(text.to_owned()));
        }
        Ok(Self {
            group: group.to_owned(),
            thin_pool: thin_pool.map(str::to_owned),
        })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.group)?;
        if let Some(pool) = &self.thin_pool {
            write!(f, "/{pool}")?;
        }
        Ok(())
    }
}

/// The rules of lvm(8), "VALID NAMES".
fn is_valid_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "+_.-".contains(c))
        && !name.starts_with('-')
        && !matches!(name, "." | "..")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lvm_names_are_accepted() {
        for text in ["vg", "my-vg.1/thin_pool+"] {
            assert_eq!(text.parse::<Target>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "/dev/vg",
            "vg/",
            "a/b/c",
            "--force",
            "vg/-y",
            "@tag",
            "a b",
            "..",
            &"x".repeat(128),
        ] {
            assert!(text.parse::<Target>().is_err(), "{text:?}");
        }
    }
}
