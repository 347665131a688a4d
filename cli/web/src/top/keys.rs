//! What the user has chosen with the keyboard.

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use crate::live::snapshot::Io;
use crate::live::tables::Kind;

const MAX_FILTER_BYTES: usize = 64;

/// Each view's name and tables.
pub(super) const VIEWS: [(&str, &[Kind]); 4] = [
    ("All", &Kind::ALL),
    ("Volumes", &[Kind::Volumes]),
    ("Nodes", &[Kind::Nodes]),
    ("Pools", &[Kind::Pools]),
];

type SortKey = fn(&Io) -> f64;

/// Each order's name and key. The highest key comes first, and equal rows stay in the order of the
/// snapshot.
pub(super) const ORDERS: [(&str, Option<SortKey>); 4] = [
    ("IOPS", Some(Io::iops)),
    ("throughput", Some(Io::bytes_per_second)),
    ("latency", Some(|io| io.latency_us().unwrap_or(0.0))),
    ("name", None),
];

#[derive(Debug, Default)]
pub(crate) struct Choices {
    /// An index into [`VIEWS`].
    pub(super) view: usize,
    /// An index into [`ORDERS`].
    pub(super) order: usize,
    /// Rows scrolled out at the top. Drawing limits it.
    pub(super) scroll: usize,
    /// The rows of one screen.
    pub(super) page_rows: usize,
    pub(super) filter: String,
    pub(super) is_typing: bool,
    pub is_paused: bool,
    pub has_quit: bool,
}

impl Choices {
    pub fn press(&mut self, key: KeyEvent) {
        match key.code {
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => {
                self.has_quit = true
            }
            KeyCode::Esc => {
                self.filter = String::new();
                self.is_typing = false;
            }
            KeyCode::Enter => self.is_typing = false,
            KeyCode::Backspace if self.is_typing => _ = self.filter.pop(),
            KeyCode::Char(letter) if self.is_typing => {
                self.filter
                    .extend((self.filter.len() < MAX_FILTER_BYTES).then_some(letter));
            }
            KeyCode::Char('q') => self.has_quit = true,
            KeyCode::Char('/') => {
                self.is_typing = true;
                self.scroll = 0;
            }
            KeyCode::Char('s') => self.order = (self.order + 1) % ORDERS.len(),
            KeyCode::Char('p' | ' ') => self.is_paused = !self.is_paused,
            KeyCode::Char(digit @ '1'..='4') => self.show(digit as usize - '1' as usize),
            KeyCode::Tab | KeyCode::Right => self.show(self.view + 1),
            KeyCode::BackTab | KeyCode::Left => self.show(self.view + VIEWS.len() - 1),
            KeyCode::Down | KeyCode::Char('j') => self.scroll = self.scroll.saturating_add(1),
            KeyCode::Up | KeyCode::Char('k') => self.scroll = self.scroll.saturating_sub(1),
            KeyCode::PageDown => self.scroll = self.scroll.saturating_add(self.page_rows),
            KeyCode::PageUp => self.scroll = self.scroll.saturating_sub(self.page_rows),
            KeyCode::Home => self.scroll = 0,
            KeyCode::End => self.scroll = usize::MAX,
            _ => {}
        }
    }

    fn show(&mut self, view: usize) {
        self.view = view % VIEWS.len();
        self.scroll = 0;
    }
}
