//! Draws a snapshot: the header, the findings, the tables and the keys.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Stylize};
use ratatui::text::{Line, Span, Text};

use super::keys::{Choices, ORDERS, VIEWS};
use crate::live::Snapshot;
use crate::live::tables::{self, NONE, Row, Table, printable};

const MAX_FINDINGS: usize = 3;
/// The lines of a table besides its rows: the header, and a line that counts the hidden rows or is
/// blank.
const TABLE_FRAME: usize = 2;

pub(crate) fn draw(frame: &mut Frame, snapshot: &Snapshot, choices: &mut Choices) {
    let header = header(snapshot, choices, frame.area().width.into());
    let heights = [
        Constraint::Length(header.len() as u16),
        Constraint::Fill(1),
        Constraint::Length(1),
    ];
    let [top, body, bottom] = Layout::vertical(heights).areas(frame.area());
    let tables: Vec<Table> = VIEWS[choices.view]
        .1
        .iter()
        .map(|kind| arrange(kind.table(snapshot), choices))
        .collect();
    let wanted: Vec<usize> = tables.iter().map(|table| table.rows.len()).collect();
    let granted = share(
        &wanted,
        usize::from(body.height).saturating_sub(TABLE_FRAME * tables.len()),
    );
    let most_hidden = wanted
        .iter()
        .zip(&granted)
        .map(|(wanted, granted)| wanted - granted)
        .max()
        .unwrap_or(0);
    choices.scroll = choices.scroll.min(most_hidden);
    choices.page_rows = granted.iter().copied().max().unwrap_or(0);
    let lines = tables
        .iter()
        .zip(granted)
        .flat_map(|(table, rows)| lines(table, rows, choices.scroll, body.width.into()));
    frame.render_widget(Text::from(header), top);
    frame.render_widget(lines.collect::<Text>(), body);
    frame.render_widget(footer(choices), bottom);
}

fn colour(state: &str) -> Color {
    match &*state.to_lowercase() {
        "healthy" | "up" => Color::Green,
        "degraded" | "unreachable" => Color::Yellow,
        "waiting" | "no quorum" | "down" => Color::Red,
        _ => Color::Reset,
    }
}

fn header(snapshot: &Snapshot, choices: &Choices, width: usize) -> Vec<Line<'static>> {
    let health = snapshot.health_name();
    let mut title = Line::from(vec![
        format!(" {health} ").fg(colour(&health)).reversed().bold(),
        " ".into(),
    ]);
    title.push_span(printable(&snapshot.cluster).bold());
    if let Some(io) = snapshot.io {
        let latency = io
            .latency_us()
            .map_or(String::new(), |us| format!("  {}", tables::latency(us)));
        title.push_span(format!(
            "   {} IOPS  {}{latency}",
            tables::count(io.iops()),
            tables::rate(io.bytes_per_second())
        ));
    }
    title.extend(
        snapshot
            .leader
            .iter()
            .map(|leader| format!("   leader {}", printable(leader)).dim()),
    );
    let mut lines = vec![title];
    lines.extend(
        choices
            .is_paused
            .then(|| Line::from("Paused; press p to continue").yellow().bold()),
    );
    lines.extend(snapshot.stale.iter().map(|why| {
        Line::from(format!("Stale data: {}", printable(why)))
            .yellow()
            .bold()
    }));
    for (index, finding) in snapshot.findings.iter().take(MAX_FINDINGS).enumerate() {
        let cause = Span::from(printable(&finding.cause));
        match finding
            .next
            .as_deref()
            .map(|next| format!("next: {}", printable(next)).dim())
        {
            Some(next) if cause.width() + 2 + next.width() <= width => {
                lines.push(cause + "; ".dim() + next)
            }
            // Only the worst finding gets a second line.
            Some(next) if index == 0 => lines.extend([cause.into(), Span::from("  ") + next]),
            _ => lines.push(cause.into()),
        }
    }
    if let more @ 1.. = snapshot.findings.len().saturating_sub(MAX_FINDINGS) {
        lines.push(Line::from(format!("and {more} more; see `cluster status`")).dim());
    }
    lines.push(Line::default());
    lines
}

fn footer(choices: &Choices) -> Line<'static> {
    if choices.is_typing {
        return Line::from(vec![
            format!("Filter: {}_", choices.filter).into(),
            "  Enter keeps it, Esc clears it".dim(),
        ]);
    }
    let tabs = VIEWS.iter().enumerate().map(|(index, (name, _))| {
        let tab = Span::from(format!(" {} {name} ", index + 1));
        if index == choices.view {
            tab.reversed()
        } else {
            tab
        }
    });
    let filter = if choices.filter.is_empty() {
        "filter"
    } else {
        &choices.filter
    };
    tabs.chain([format!(
        " q quit  / {filter}  p pause  s by {}",
        ORDERS[choices.order].0
    )
    .dim()])
        .collect()
}

/// Filters and sorts the rows.
fn arrange(mut table: Table, choices: &Choices) -> Table {
    let filter = choices.filter.to_lowercase();
    table.rows.retain(|row| {
        row.cells[..2]
            .iter()
            .any(|cell| cell.to_lowercase().contains(&filter))
    });
    if let Some(key) = ORDERS[choices.order].1 {
        // A row in trouble often has no figures, and must not sink out of sight.
        let is_troubled = |row: &Row| matches!(colour(&row.cells[1]), Color::Red | Color::Yellow);
        let key = |row: &Row| row.io.as_ref().map_or(-1.0, key);
        table.rows.sort_by(|a, b| {
            is_troubled(b)
                .cmp(&is_troubled(a))
                .then(key(b).total_cmp(&key(a)))
        });
    }
    table
}

/// Deals `rows` lines out to the tables in turn, until each has what it wants.
fn share(wanted: &[usize], rows: usize) -> Vec<usize> {
    let mut granted = vec![0; wanted.len()];
    let turns =
        (0..rows).flat_map(|round| (0..wanted.len()).filter(move |table| round < wanted[*table]));
    for table in turns.take(rows) {
        granted[table] += 1;
    }
    granted
}

/// The indices of the columns that fit into `width`. Details are added later than the rest, and
/// empty columns last.
fn fit(table: &Table, widths: &[usize], width: usize) -> Vec<usize> {
    let is_empty = |index: usize| table.rows.iter().all(|row| row.cells[index] == NONE);
    let mut shown: Vec<usize> = (0..widths.len()).collect();
    let mut left = width + 1;
    shown.sort_by_key(|index| {
        (
            table.columns[*index].detail > 0 && is_empty(*index),
            table.columns[*index].detail,
        )
    });
    shown.retain(|index| {
        left.checked_sub(widths[*index] + 1)
            .inspect(|rest| left = *rest)
            .is_some()
    });
    shown.sort_unstable();
    shown
}

fn lines(table: &Table, rows: usize, scroll: usize, width: usize) -> Vec<Line<'static>> {
    let mut widths = table.widths();
    widths[0] = widths[0].min(width / 3);
    let shown = fit(table, &widths, width);
    let is_roomy = shown.iter().map(|index| widths[*index] + 2).sum::<usize>() <= width;
    let cell = |index: usize, text: &str| {
        let text = if text.chars().count() > widths[index] {
            text.chars()
                .take(widths[index].saturating_sub(1))
                .chain(['…'])
                .collect()
        } else {
            table.columns[index].pad(text, widths[index])
        };
        Span::from(text + if is_roomy { "  " } else { " " })
    };
    let header: Line = shown
        .iter()
        .map(|index| cell(*index, table.columns[*index].title))
        .collect();
    let total = table.rows.len();
    let first = scroll.min(table.rows.len() - rows);
    let body = table.rows[first..first + rows].iter().map(|row| {
        let colour = |index| {
            if index == 1 {
                colour(&row.cells[1])
            } else {
                Color::Reset
            }
        };
        shown
            .iter()
            .map(|index| cell(*index, &row.cells[*index]).fg(colour(*index)))
            .collect()
    });
    let hidden = if rows < total {
        format!("{}-{} of {total}; ↑ and ↓ scroll", first + 1, first + rows)
    } else {
        String::new()
    };
    [header.reversed()]
        .into_iter()
        .chain(body)
        .chain([Line::from(hidden).dim()])
        .collect()
}
