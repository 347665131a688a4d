//! The table of requests in flight.

/// Ends a chain of slots.
const END: usize = usize::MAX;
/// A power of two.
const MIN_BUCKETS: usize = 16;

struct Slot<T> {
    id: u64,
    /// The next slot of the same bucket, or the next free slot.
    next: usize,
    value: Option<T>,
}

/// A hash table whose values live in a slab. It allocates only to grow beyond its greatest length
/// so far, and a removal moves no other value. The order of iteration is deterministic, but is not
/// the order of the ids.
///
/// Ids can be chosen to collide, so limit the length of a map whose ids come from a peer.
pub struct IdMap<T> {
    /// The first slot of each bucket. The length is a power of two.
    buckets: Vec<usize>,
    slots: Vec<Slot<T>>,
    first_free: usize,
    len: usize,
}

impl<T> Default for IdMap<T> {
    fn default() -> Self {
        Self {
            buckets: vec![END; MIN_BUCKETS],
            slots: Vec::new(),
            first_free: END,
            len: 0,
        }
    }
}

impl<T> IdMap<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Multiplicative hashing, because some initiators count in the high bytes of their tags.
    #[inline]
    fn bucket(&self, id: u64) -> usize {
        (id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize & (self.buckets.len() - 1)
    }

    #[inline]
    fn position(&self, id: u64) -> Option<usize> {
        let mut at = self.buckets[self.bucket(id)];
        while self.slots.get(at)?.id != id {
            at = self.slots[at].next;
        }
        Some(at)
    }

    #[inline]
    pub fn get(&self, id: u64) -> Option<&T> {
        self.slots[self.position(id)?].value.as_ref()
    }

    #[inline]
    pub fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        let at = self.position(id)?;
        self.slots[at].value.as_mut()
    }

    /// Adds a value, or replaces the value that has this id.
    #[inline]
    pub fn insert(&mut self, id: u64, value: T) {
        let at = self.position(id).unwrap_or_else(|| self.occupy(id));
        self.slots[at].value = Some(value);
    }

    /// Moves a free slot to the bucket of `id`, and returns its position.
    #[inline]
    fn occupy(&mut self, id: u64) -> usize {
        if self.first_free == END {
            self.grow();
        }
        let at = self.first_free;
        let bucket = self.bucket(id);
        let slot = &mut self.slots[at];
        self.first_free = slot.next;
        slot.id = id;
        slot.next = std::mem::replace(&mut self.buckets[bucket], at);
        self.len += 1;
        at
    }

    /// Adds a free slot. Every other slot is occupied.
    #[cold]
    fn grow(&mut self) {
        if 2 * self.slots.len() >= self.buckets.len() {
            self.buckets = vec![END; 2 * self.buckets.len()];
            for at in 0..self.slots.len() {
                let bucket = self.bucket(self.slots[at].id);
                self.slots[at].next = std::mem::replace(&mut self.buckets[bucket], at);
            }
        }
        self.first_free = self.slots.len();
        self.slots.push(Slot {
            id: 0,
            next: END,
            value: None,
        });
    }

    #[inline]
    pub fn remove(&mut self, id: u64) -> Option<T> {
        let bucket = self.bucket(id);
        let mut previous = END;
        let mut at = self.buckets[bucket];
        while self.slots.get(at)?.id != id {
            previous = at;
            at = self.slots[at].next;
        }
        let next = std::mem::replace(&mut self.slots[at].next, self.first_free);
        self.first_free = at;
        match self.slots.get_mut(previous) {
            Some(slot) => slot.next = next,
            None => self.buckets[bucket] = next,
        }
        self.len -= 1;
        self.slots[at].value.take()
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.slots.iter().filter_map(|slot| slot.value.as_ref())
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (u64, &mut T)> {
        self.slots
            .iter_mut()
            .filter_map(|slot| Some((slot.id, slot.value.as_mut()?)))
    }

    /// The ids of the values that satisfy `filter`, in ascending order.
    pub fn ids(&self, filter: impl Fn(&T) -> bool) -> Vec<u64> {
        let selected = self
            .slots
            .iter()
            .filter(|slot| slot.value.as_ref().is_some_and(&filter));
        let mut ids: Vec<_> = selected.map(|slot| slot.id).collect();
        ids.sort_unstable();
        ids
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn map_agrees_with_a_btree_and_reuses_its_slots() {
        let mut map = IdMap::default();
        let mut model = BTreeMap::new();
        let mut longest = 0_usize;
        let mut random = 1_u64;
        for step in 0..5_000_u32 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            // Ids that differ only in their highest byte share a bucket.
            let id = (random >> 58) | (((random >> 50) & 3) << 56);
            if (random >> 40).is_multiple_of(3) {
                assert_eq!(map.remove(id), model.remove(&id));
            } else {
                map.insert(id, step);
                model.insert(id, step);
            }
            assert_eq!((map.get(id), map.len()), (model.get(&id), model.len()));
            longest = longest.max(model.len());
        }
        assert_eq!(map.ids(|_| true), model.keys().copied().collect::<Vec<_>>());
        assert_eq!(
            map.iter_mut()
                .map(|(id, step)| (id, *step))
                .collect::<BTreeMap<_, _>>(),
            model
        );
        assert_eq!(map.slots.len(), longest);
    }
}
