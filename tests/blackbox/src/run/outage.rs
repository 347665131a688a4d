//! Stops machines, damages a disk, and tells the ledger what was done.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::{CUTS, DAMAGING_CUTS, Run};
use crate::cluster::POOL_DIR;
use crate::disk::damage::{self, FilePage};
use crate::history::{note, seconds};
use crate::host::sector::MAGIC;
use crate::ledger::Fault;
use crate::machines::{GATEWAY, Machine, Machines};
use crate::plan::{Aim, Damage, Files, Harm, Outage, Sabotage};

/// A gateway that keeps running gets this long to pass on what frozen nodes have answered. It gives
/// up on no node so soon.
const PASS_ON: Duration = Duration::from_millis(200);

impl Run<'_> {
    pub(super) fn stop(
        &mut self,
        machines: Machines,
        outage: Outage,
        mut damage: Option<&(Machine, Damage)>,
    ) -> Result<()> {
        if damage.is_some() && !self.host.ledger.can_follow_damage() {
            note!("the damage is left out, because a replica may be out of sync");
            damage = None;
        }
        let mut fault = match outage {
            Outage::PowerCut => self.cut_power(machines, damage)?,
            Outage::CleanStop => {
                // An answer during the stop would not say which nodes took part in it.
                self.await_io(|host| host.in_flight() == 0)?;
                self.host.ledger.stopped(machines, false);
                self.cluster.stop_cleanly(machines)?;
                self.count("clean stops", 1);
                None
            }
        };
        if machines.has(GATEWAY) {
            self.host.disconnect();
        }
        if let Some((victim, Damage::Pages(files, pages))) = damage {
            fault = self.spoil_pages(*victim, *files, pages, outage)?;
        }
        if let (Some((victim, _)), Some(fault)) = (damage, fault) {
            self.host.ledger.damaged(*victim, fault);
            match outage {
                Outage::PowerCut => self.count(DAMAGING_CUTS, 1),
                Outage::CleanStop => self.count("clean stops with damage", 1),
            }
        }
        Ok(())
    }

    /// Returns the fault if a disk has dropped flushes.
    fn cut_power(
        &mut self,
        machines: Machines,
        damage: Option<&(Machine, Damage)>,
    ) -> Result<Option<Fault>> {
        self.cluster.freeze(machines)?;
        let disks = self.cluster.copy_disks(machines);
        // The answers that have arrived by now were given while these machines ran.
        self.host.serve(Duration::ZERO)?;
        let deadline = Instant::now() + PASS_ON;
        while !machines.has(GATEWAY)
            && self.host.in_flight() > 0
            && let Some(left) = deadline.checked_duration_since(Instant::now())
        {
            self.host.serve(left)?;
        }
        self.host.ledger.stopped(machines, true);
        self.count(CUTS, 1);
        self.cluster.cut_power(machines)?;
        let mut fault = None;
        for (machine, mut medium) in disks {
            if let Some(&(victim, Damage::DropFlushes(count))) = damage
                && victim == machine
                && let Some(since) = medium.drop_flushes(count)
            {
                note!(
                    "DAMAGE: {machine:?} dropped its flushes from {:.3} s on",
                    seconds(since)
                );
                self.count("disks that dropped flushes", 1);
                fault = Some(Fault::DroppedFlushes(since));
            }
            let loss = medium.lose_cache(&mut self.rng.fork());
            note!("{machine:?} lost power: {loss:?}");
            self.count("unflushed pages that were lost", loss.lost);
            self.count("unflushed pages that were torn", loss.torn);
            *self.cluster.disk(machine).medium() = medium;
        }
        Ok(fault)
    }

    fn spoil_pages(
        &mut self,
        victim: Machine,
        files: Files,
        harms: &[(Aim, Harm)],
        outage: Outage,
    ) -> Result<Option<Fault>> {
        let in_pool = |page: &FilePage| page.path.starts_with(POOL_DIR);
        let mut pages = damage::list_pages(self.cluster.disk(victim))?;
        pages.retain(|page| {
            let wrong = if in_pool(page) {
                Files::State
            } else {
                Files::Pool
            };
            let spared = self.options.spare.iter().any(|it| page.path.ends_with(it));
            files != wrong && self.options.files != wrong && !spared
        });
        let (mut pool, mut state) = (Vec::new(), Vec::new());
        for &(aim, harm) in harms {
            let Some(page) = damage::choose(&pages, aim, &mut self.rng) else {
                return Ok(None);
            };
            let disk = self.cluster.disk(victim);
            let done = damage::spoil(&mut disk.medium(), page, harm, &mut self.rng);
            let written = page.written.map_or(0.0, seconds);
            note!("DAMAGE: {victim:?}: {done}, last written at {written:.3} s");
            if in_pool(page) {
                self.count("damaged pages in pools", 1);
                pool.push(page.written);
            } else {
                self.count("damaged pages in state directories", 1);
                state.push(page.written);
            }
        }
        Ok(Some(Fault::Pages {
            pool,
            state,
            after_power_cut: outage == Outage::PowerCut,
        }))
    }

    pub(super) fn sabotage(&self, sabotage: Sabotage) {
        for disk in self.cluster.disks() {
            match sabotage {
                Sabotage::IgnoreFlushes => disk.medium().ignore_flushes(),
                Sabotage::RotHostData => disk.medium().rot(MAGIC),
            }
        }
    }
}
