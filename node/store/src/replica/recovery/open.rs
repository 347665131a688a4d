//! Opening and creating a replica. `open` and `create` list the steps. The core takes their result,
//! and replays the write log before it answers an attach.

use bytes::BytesMut;
use proto_base::id::Epoch;
use proto_base::limits::REGION_BLOCKS;
use proto_base::mutant::{self, Mutant};

use super::history::{self, LoadError};
use super::home::{self, Purpose, StoredLog, bitmap_page, bitmap_pieces};
use super::storage::{Procedure, Storage, read, sync, write_meta};
use crate::replica::dirty::{DirtyLog, Waiter};
use crate::replica::flush::allocation_journal::AllocationJournal;
use crate::replica::format::layout::{Layout, PAGE, PageKind};
use crate::replica::format::superblock::{BadCopy, Stop, Superblock};
use crate::replica::format::torn::TornBlocks;
use crate::replica::format::{Format, LayoutKind};
use crate::replica::history::Loaded;
use crate::replica::io::bitset::Run;
use crate::replica::io::{
    Config, Create, DiskError, DiskIo, FileKind, FileLengths, OpenError, OpenReport,
};

/// An opening or a creation in progress.
pub(crate) type Opening = Procedure<Result<Recovered, OpenError>>;

impl Opening {
    pub(crate) fn open(format: Format, config: Config, lengths: FileLengths) -> Self {
        let superblock = Superblock::new(format, config.ids, config.blocks);
        Self::new(|storage| open(storage, Recovered::new(config, superblock), lengths))
    }

    pub(crate) fn create(superblock: Superblock, config: Config, how: Create) -> Self {
        Self::new(|storage| create(storage, Recovered::new(config, superblock), how))
    }
}

/// What an opening has found, and has made durable.
pub(crate) struct Recovered {
    pub(crate) config: Config,
    pub(super) layout: Layout,
    pub(crate) superblock: Superblock,
    /// The superblock's generation before [`Self::repair`] stored a new checksum of the dirty bitmap.
    pub(crate) found_generation: u64,
    /// How the previous process ended, if the chosen superblock says so.
    pub(crate) stop: Option<Stop>,
    /// Either valid copy of the superblock records a stop.
    pub(crate) has_stop_record: bool,
    pub(crate) dirty: DirtyLog,
    pub(crate) log: StoredLog,
    pub(crate) history: Option<Loaded>,
    pub(crate) allocation_journal: AllocationJournal,
    /// In layout 3: the blocks that only the allocation journal had allocated.
    pub(crate) journaled_blocks: Vec<u64>,
    /// In layout 3: the map pages whose unallocated blocks may hold data.
    pub(crate) unswept_pages: Vec<u64>,
    pub(crate) report: OpenReport,
}

async fn open(
    storage: Storage,
    mut replica: Recovered,
    lengths: FileLengths,
) -> Result<Recovered, OpenError> {
    // The other lengths are checked after the identity, but the identity needs both superblocks.
    if lengths.meta < 2 * PAGE {
        replica.check_length(FileKind::Meta, lengths.meta)?;
    }
    // A killed process may have left dirty bits, an epoch or records only in the page cache. They would
    // look durable, and a power cut could then take them back (R1, R5).
    storage.sync_meta().await?;
    replica.read_superblocks(&storage).await?;
    replica.check_length(FileKind::Data, lengths.data)?;
    replica.check_length(FileKind::Meta, lengths.meta)?;

    replica.load_home(&storage).await?;
    replica.load_history(&storage).await?;
    // The steps below and the replay change blocks, and the replay erases the evidence of a loss. A
    // crash during them must find the dirty bits (R5) and that loss on the disk.
    replica.repair(&storage).await?;

    // The allocation journal comes first, because the blocks that it names must not be punched.
    replica.recover_allocations(&storage).await?;
    if replica.superblock.layout_kind() == LayoutKind::V3 {
        replica.punch_unmapped(&storage).await;
    } else if storage.punch_erases() {
        replica.punch_leftovers(&storage).await;
    }
    // A crash may have lost or torn writes in any dirty region (R8).
    replica.dirty.suspect_all_dirty();
    Ok(replica)
}

async fn create(
    storage: Storage,
    mut replica: Recovered,
    how: Create,
) -> Result<Recovered, OpenError> {
    let layout = replica.layout;
    replica.superblock.generation = 1;
    replica.found_generation = 1;
    if how != Create::Clean {
        replica.dirty.fill(PageKind::Dirty, &layout);
    }
    if matches!(how, Create::Rebuilt | Create::Lost) {
        replica.superblock.rebuilt = true;
        replica.dirty.suspect_all_dirty();
    }
    // Only the presence bitmap and the block map tell a container's data from old contents.
    let keeps_map = how == Create::Rebuilt && replica.superblock.format.has_old_contents();
    if how == Create::Rebuilt && !keeps_map {
        // The map is gone, so every page counts as lost.
        replica.dirty.fill(PageKind::Presence, &layout);
    }

    // Writing the allocation journal now reserves its space.
    let mut writes = vec![replica.erase_allocation_journal()];
    for run in bitmap_pieces(&layout, replica.superblock.codec()) {
        if run.first < layout.dirty_pages || !keeps_map {
            writes.push(replica.write_bitmap_pages(run));
        }
    }
    storage.all(FileKind::Meta, writes).await?;
    let syncs = vec![sync(FileKind::Data, true), sync(FileKind::Meta, true)];
    storage.all(FileKind::Meta, syncs).await?;

    // The superblocks come last, so a valid one implies valid bitmaps. A crash before this leaves no
    // superblock, and the creation is repeated.
    let copies = vec![replica.write_superblock(0), replica.write_superblock(1)];
    storage.all(FileKind::Meta, copies).await?;
    storage.sync_meta().await?;

    if keeps_map {
        replica.load_home(&storage).await?;
        replica.repair(&storage).await?;
    } else {
        replica.dirty.set_all_durable();
    }
    Ok(replica)
}

impl Recovered {
    fn new(config: Config, superblock: Superblock) -> Self {
        let layout = Layout::new(config.blocks);
        Self {
            config,
            layout,
            superblock,
            found_generation: 0,
            stop: None,
            has_stop_record: false,
            dirty: DirtyLog::new(&layout),
            log: StoredLog::None,
            history: None,
            allocation_journal: AllocationJournal::default(),
            journaled_blocks: Vec::new(),
            unswept_pages: Vec::new(),
            report: OpenReport {
                epoch: Epoch(0),
                repaired_superblock: None,
                bad_bitmap_pages: 0,
                dirty: 0,
                rebuilt: false,
                journal_blocks: 0,
                lost_log_records: false,
                lost_history: false,
            },
        }
    }

    fn check_length(&self, file: FileKind, found: u64) -> Result<(), OpenError> {
        let expected = match file {
            FileKind::Data => self.layout.data_len(),
            _ => self.layout.meta_len(),
        };
        if found < expected {
            return Err(OpenError::Truncated {
                file,
                found,
                expected,
            });
        }
        Ok(())
    }

    /// Takes the newer valid copy, and checks the replica's identity and size.
    async fn read_superblocks(&mut self, storage: &Storage) -> Result<(), OpenError> {
        let file = FileKind::Meta;
        let reads = [0, 1].map(|copy| read(file, self.layout.superblock(copy), 1));
        let outcomes = storage.each(reads.into()).await;
        let format = self.superblock.format;
        let mut copies = Vec::new();
        let mut newest_stop = None;
        for outcome in &outcomes {
            let page = outcome.as_deref().unwrap_or_default();
            let copy = decode_superblock(page, format);
            if let Ok(copy) = &copy {
                let stop = Superblock::decode_stop(page);
                newest_stop = newest_stop.max(stop.map(|stop| (copy.generation, stop)));
            }
            copies.push(copy);
        }

        let Some(newest) = copies.iter().flatten().max_by_key(|it| it.generation) else {
            // An unreadable copy may be valid, so the replica must not be recreated.
            return Err(match outcomes.into_iter().find_map(Result::err) {
                Some(error) => OpenError::Disk { file, error },
                None => no_superblock(&copies, format),
            });
        };
        if newest.ids != self.config.ids {
            return Err(OpenError::Foreign {
                found: newest.ids.into(),
                expected: self.config.ids.into(),
            });
        }
        if newest.blocks != self.config.blocks {
            return Err(OpenError::Size {
                found: newest.blocks,
                expected: self.config.blocks,
            });
        }
        self.superblock = newest.clone();
        if let Some((generation, stop)) = newest_stop {
            self.has_stop_record = true;
            // The stop in an older copy is that of an earlier process.
            self.stop = (generation == newest.generation).then_some(stop);
        }
        let other = copies.iter().position(|copy| copy.as_ref() != Ok(newest));
        self.report.repaired_superblock = other.map(|copy| copy as u8);
        Ok(())
    }

    /// Loads the bitmaps and the write log, and decides which regions a recovery must compare.
    async fn load_home(&mut self, storage: &Storage) -> Result<(), OpenError> {
        let purpose = Purpose::Serve {
            has_stopped: self.stop.is_some(),
        };
        let (log, bad_pages) =
            home::load(storage, &self.superblock, &mut self.dirty, purpose).await?;
        self.log = log;
        self.report.bad_bitmap_pages = bad_pages;
        let mut has_lost_writes = self.log.has_lost_writes();

        if let StoredLog::Layout7(log) = &mut self.log {
            // The page may be readable later, so nothing counts as lost yet (R12).
            if has_lost_writes && log.has_unread_page {
                return Err(OpenError::Disk {
                    file: FileKind::Log,
                    error: DiskError::Io,
                });
            }
            let has_lost_bits = has_lost_dirty_bits(&self.superblock, &self.dirty);
            self.report.bad_bitmap_pages += u32::from(has_lost_bits);
            // Nothing says which bits or which intents the disk has lost (W6, W7).
            if has_lost_bits || log.contents.has_lost_intents {
                self.dirty.mark_suspect(0..self.layout.regions);
            }
            // The list of recent blocks counts only if it is complete (W12).
            if self.report.bad_bitmap_pages > 0
                || log.has_unread_page
                || log.contents.has_lost_intents
            {
                log.recent.drop_list();
            }
            has_lost_writes &= !mutant::is(Mutant::LogGapIgnored);
            if has_lost_writes {
                self.superblock.torn = Some(TornBlocks::everywhere());
            }
        }
        // A record may have been acknowledged before its dirty bits were durable (W8).
        for block in self.log.dirty_blocks() {
            self.dirty.mark_dirty(block / REGION_BLOCKS);
        }
        if has_lost_writes {
            self.report.lost_log_records = true;
            self.report_loss();
        }
        Ok(())
    }

    /// Loads the catalogue and the snapshot area, if the replica has them.
    async fn load_history(&mut self, storage: &Storage) -> Result<(), OpenError> {
        let Some(mark) = self.superblock.history else {
            return Ok(());
        };
        // A killed process may have left pages of the area journal only in the page cache.
        if mark.area != 0 {
            let file = FileKind::Area;
            match storage.one(sync(file, false)).await {
                // The loader notices a missing area.
                Ok(_) | Err(DiskError::Missing) => {}
                Err(error) => return Err(OpenError::Disk { file, error }),
            }
        }
        let loaded = match history::load(storage, &self.superblock, mark).await {
            Ok(loaded) => loaded,
            Err(LoadError::Unreadable(file)) => {
                let error = DiskError::Io;
                return Err(OpenError::Disk { file, error });
            }
            // The home alone holds the oldest snapshot, which must not pass for the volume (S12).
            Err(LoadError::Lost(_)) => {
                self.superblock.history = None;
                self.superblock.has_stamps = false;
                self.report.lost_history = true;
                if !mutant::is(Mutant::LostAreaIgnored) {
                    self.report_loss();
                }
                return Ok(());
            }
        };
        // Other replicas may have the writes that the area has dropped.
        for region in &loaded.dropped {
            self.dirty.mark_dirty(*region);
        }
        // The area journal stands for deferred dirty bits (W8).
        if self.superblock.defers_marks() {
            for region in &loaded.journaled {
                self.dirty.mark_dirty(*region);
            }
        }
        // A killed process may have left a newer catalogue only in the page cache. A sweep must not
        // follow it while a power cut could bring back the deleted snapshots (S9).
        let may_be_cached = loaded.catalogue.version > mark.catalogue;
        if may_be_cached && !mutant::is(Mutant::SweptByCachedCatalogue) {
            let file = FileKind::Catalogue;
            storage.all(file, vec![sync(file, true)]).await?;
        }
        self.history = Some(loaded);
        Ok(())
    }

    /// Unknown blocks are outdated although they match their checksums, so the replica counts as
    /// recreated (R10), and holds no complete snapshot (S7).
    fn report_loss(&mut self) {
        for region in 0..self.layout.regions {
            self.dirty.mark_dirty(region);
        }
        self.superblock.rebuilt = true;
        self.superblock.generation += 1;
        if let Some(mark) = &mut self.superblock.history {
            mark.watermark = 0;
        }
        self.report.repaired_superblock.get_or_insert(1);
    }

    /// Makes the superblock and every dirty bit durable as they are in memory.
    ///
    /// Only one copy of the superblock is written, and it is the worse one, so a torn write leaves a
    /// valid copy. A damaged presence page is left to the next metadata pass, because its new contents
    /// are safe only together with these dirty bits.
    async fn repair(&mut self, storage: &Storage) -> Result<(), OpenError> {
        let mut copy = self.report.repaired_superblock;
        self.found_generation = self.superblock.generation;
        let checksum = self.dirty.checksum();
        if let Some(stored) = &mut self.superblock.dirty_checksum
            && *stored != checksum
        {
            *stored = checksum;
            self.superblock.generation += 1;
            copy.get_or_insert(1);
            // The first metadata pass writes the other copy.
            self.dirty.store_superblock(Waiter::Background);
        }
        let mut writes = Vec::new();
        if let Some(copy) = copy {
            writes.push(self.write_superblock(copy));
        }
        for (page, bytes) in self.dirty.take_dirty_pages(&self.superblock.codec()) {
            writes.push(write_meta(self.layout.dirty(page), bytes));
        }
        if !writes.is_empty() {
            storage.all(FileKind::Meta, writes).await?;
            storage.sync_meta().await?;
        }
        self.dirty.set_all_durable();
        Ok(())
    }

    fn write_superblock(&self, copy: u8) -> DiskIo {
        write_meta(self.layout.superblock(copy), self.superblock.encode())
    }

    fn write_bitmap_pages(&self, Run { first, count }: Run) -> DiskIo {
        let codec = self.superblock.codec();
        let mut bytes = BytesMut::with_capacity((count * PAGE) as usize);
        for page in first..first + count {
            let (kind, index) = bitmap_page(&self.layout, page);
            self.dirty.encode(&codec, &mut bytes, kind, index);
        }
        write_meta(self.layout.dirty(first), bytes)
    }
}

/// A copy counts only if it has the format that the store has found.
fn decode_superblock(page: &[u8], format: Format) -> Result<Superblock, BadCopy> {
    let copy = Superblock::decode(page)?;
    if copy.format.version() != format.version() {
        return Err(BadCopy::Layout(copy.format.version()));
    }
    if copy.format != format {
        return Err(BadCopy::Damaged);
    }
    Ok(copy)
}

/// Says why neither copy is valid.
fn no_superblock(copies: &[Result<Superblock, BadCopy>], format: Format) -> OpenError {
    for copy in copies.iter().rev() {
        if let Err(BadCopy::Layout(found)) = *copy {
            let expected = format.version();
            return OpenError::Layout { found, expected };
        }
    }
    let empty = copies.iter().all(|copy| *copy == Err(BadCopy::Zero));
    OpenError::NoSuperblock { empty }
}

/// Whether the disk has lost a write of the dirty bitmap (W7). The log's bits must not be set yet.
fn has_lost_dirty_bits(superblock: &Superblock, dirty: &DirtyLog) -> bool {
    let stored = superblock.dirty_checksum;
    let has_other_checksum = stored.is_some_and(|stored| stored != dirty.checksum());
    dirty.dirty().ones() < superblock.min_dirty
        || has_other_checksum && !mutant::is(Mutant::LoneBitmapTrusted)
}
