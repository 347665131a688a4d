//! XDR (RFC 4506): big-endian words, and byte strings that are padded to a word.

/// Every method returns `None` if the bytes end early.
pub struct Reader<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, offset: 0 }
    }

    pub fn offset(&self) -> usize {
        self.offset
    }

    pub fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let taken = self.bytes[self.offset..].get(..count)?;
        self.offset += count;
        Some(taken)
    }

    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    pub fn word(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn opaque(&mut self) -> Option<&'a [u8]> {
        let length = self.word()? as usize;
        Some(&self.take(length.checked_next_multiple_of(4)?)?[..length])
    }

    pub fn skip_words(&mut self, count: u32) -> Option<()> {
        self.take((count as usize).checked_mul(4)?).map(drop)
    }

    pub fn skip_bitmap(&mut self) -> Option<()> {
        let count = self.word()?;
        self.skip_words(count)
    }
}

#[derive(Default)]
pub struct Writer(pub Vec<u8>);

impl Writer {
    pub fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn words(&mut self, words: &[u32]) -> &mut Self {
        self.0
            .extend(words.iter().flat_map(|word| word.to_be_bytes()));
        self
    }

    pub fn opaque(&mut self, bytes: &[u8]) -> &mut Self {
        self.words(&[bytes.len() as u32]).raw(bytes);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }
}
