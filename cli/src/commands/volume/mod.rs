//! The volume verbs.

mod clone;
mod create;
mod delete;
mod export;
mod gateways;
mod libvirt;
mod options;
mod recover;
mod rename;
mod resize;
mod set;
pub(crate) mod shares;
mod show;
mod trash;

pub use create::{CreateArgs, create};
pub(crate) use create::{ExportTime, Settings, print_created};
pub use delete::{DeleteArgs, delete};
pub use export::{ExportArgs, UnexportArgs, export, unexport};
pub(crate) use gateways::{ExistingPartner, Gateways};
pub use recover::{RecoverArgs, recover};
pub use resize::{ResizeArgs, resize};
pub use set::{SetArgs, set};
pub use show::{ListArgs, ShowArgs, list, show};

#[doc(hidden)]
pub use self::{
    clone::{CloneArgs, FlattenArgs, clone, flatten},
    rename::{RenameArgs, rename},
    trash::{EmptyTrashArgs, ListTrashArgs, UndeleteArgs, empty_trash, list_trash, undelete},
};
