//! The screen of `cluster top`: `keys` holds what the user has chosen, and `screen` draws a
//! snapshot accordingly.

mod keys;
mod screen;

pub(crate) use keys::Choices;
pub(crate) use screen::draw;

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use ratatui::crossterm::event::KeyCode;

    use super::*;
    use crate::live::Snapshot;
    use crate::live::tests::busy_snapshot;

    /// The screen after typing `keys`.
    fn screen(
        snapshot: &Snapshot,
        width: u16,
        height: u16,
        keys: impl IntoIterator<Item = KeyCode>,
    ) -> String {
        let mut choices = Choices::default();
        for key in keys {
            choices.press(key.into());
        }
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal
            .draw(|frame| draw(frame, snapshot, &mut choices))
            .unwrap();
        terminal.backend().to_string()
    }

    fn many_volumes() -> Snapshot {
        let mut snapshot = busy_snapshot();
        snapshot.volumes = vec![snapshot.volumes[0].clone(); 500];
        for (index, volume) in snapshot.volumes.iter_mut().enumerate() {
            volume.name = format!("vol-{index:03}");
        }
        snapshot.volumes[321].io.as_mut().unwrap().read_iops = 9_999.0;
        snapshot
    }

    #[test]
    fn eighty_columns_show_health_load_limits_and_resync() {
        let text = screen(&busy_snapshot(), 80, 24, []);
        for wanted in [
            "DEGRADED",
            "node-3 missed writes",
            "2.0 MiB/s",
            "200 µs",
            "1000 IOPS",
            "100%",
            "75%",
            "40%, 7 s",
        ] {
            assert!(text.contains(wanted), "{wanted}: {text}");
        }
    }

    #[test]
    fn a_long_list_can_be_sorted_scrolled_and_filtered() {
        let snapshot = many_volumes();
        let typed = |keys: &'static str| keys.chars().map(KeyCode::Char);
        let busiest = screen(&snapshot, 100, 24, []);
        assert!(
            busiest.contains("vol-321") && busiest.contains("node-3  "),
            "{busiest}"
        );
        assert!(!screen(&snapshot, 100, 24, typed("sss")).contains("vol-321"));
        assert!(screen(&snapshot, 100, 24, typed("2").chain([KeyCode::End])).contains("vol-499"));
        assert_eq!(
            screen(&snapshot, 100, 24, typed("/VOL-25"))
                .matches("vol-")
                .count(),
            10
        );
    }

    #[test]
    fn no_size_fails_and_no_text_controls_the_terminal() {
        let mut snapshot = many_volumes();
        snapshot.findings[0].cause = "a\x1b[2Jb".to_owned();
        assert!(screen(&snapshot, 80, 24, []).contains("a?[2Jb"));
        for (width, height) in [(1, 0), (1, 1), (5, 40), (300, 3), (20, 8)] {
            screen(&snapshot, width, height, [KeyCode::PageDown]);
        }
    }
}
