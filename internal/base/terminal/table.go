package terminal

import (
	"fmt"
	"io"
	"strings"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/jedib0t/go-pretty/v6/text"
)

// columnGap separates the columns of a table.
const columnGap = "  "

// A Column describes one column of a table.
type Column struct {
	header string
	align  text.Align
	wraps  bool
	wide   bool
	hidden bool
}

// Word returns a column whose cells are never wrapped. It suits short cells, such as an ID or a state.
func Word(header string) Column { return Column{header: header, align: text.AlignLeft} }

// Number is like Word, but aligns the cells to the right.
func Number(header string) Column { return Column{header: header, align: text.AlignRight} }

// Text returns a column whose cells are wrapped if the table is too wide. It suits cells that can have
// any length, such as a host name or a URL.
func Text(header string) Column { return Column{header: header, align: text.AlignLeft, wraps: true} }

// Wide returns a column that is shown only if [Writer.Wide] is set.
func (c Column) Wide() Column {
	c.wide = true
	return c
}

// If returns a column that is left out unless condition is true.
func (c Column) If(condition bool) Column {
	c.hidden = !condition
	return c
}

// A Table collects rows, and prints them in aligned columns.
type Table struct {
	w             *Writer
	columns       []Column
	rows          []table.Row
	printedHeader bool
}

// Table returns an empty table. Choose the columns so that the default ones leave room for the Text
// columns in a terminal of 80 columns. A test in test/e2e checks every table in such a terminal.
func (w *Writer) Table(columns ...Column) *Table { return &Table{w: w, columns: columns} }

// Append adds a row. The row has one cell for each column, whether or not the column is shown. Missing
// cells at the end of the row are empty. Each cell is escaped, so only a [Multiline] has several lines.
func (t *Table) Append(cells ...any) {
	row := make(table.Row, len(t.columns))
	for i := range row {
		row[i] = ""
	}
	for i, cell := range cells {
		row[i] = fmt.Sprint(escaped{cell})
	}
	t.rows = append(t.rows, row)
}

// Len returns the number of rows that have not been printed.
func (t *Table) Len() int { return len(t.rows) }

// Flush prints the rows that were added since the last call. The first call also prints the header. A
// long listing can thus be printed in bounded memory, although each call aligns only its own rows.
func (t *Table) Flush() error {
	if t.printedHeader && len(t.rows) == 0 {
		return nil
	}
	style := table.StyleDefault
	style.Options = table.OptionsNoBordersAndSeparators
	style.Box.PaddingLeft = ""
	style.Box.PaddingRight = columnGap
	style.Format.Header = text.FormatDefault // the case of a unit matters

	renderer := table.NewWriter()
	renderer.SetStyle(style)
	renderer.SuppressTrailingSpaces()
	renderer.SetColumnConfigs(t.columnConfigs())
	if !t.printedHeader {
		var header table.Row
		for _, c := range t.columns {
			header = append(header, c.header)
		}
		renderer.AppendHeader(header)
	}
	renderer.AppendRows(t.rows)
	t.printedHeader = true
	t.rows = nil
	_, err := io.WriteString(t.w.out, renderer.Render()+"\n")
	return err
}

func (t *Table) shows(c Column) bool { return !c.hidden && (t.w.Wide || !c.wide) }

func (t *Table) columnConfigs() []table.ColumnConfig {
	configs := make([]table.ColumnConfig, len(t.columns))
	for i, c := range t.columns {
		configs[i] = table.ColumnConfig{Number: i + 1, Align: c.align, AlignHeader: c.align, Hidden: !t.shows(c)}
	}
	if t.w.Width == 0 || t.w.Wide {
		return configs
	}
	for i, width := range t.fittedWidths() {
		configs[i].WidthMax = width
		configs[i].WidthMaxEnforcer = wrapCell
	}
	return configs
}

func wrapCell(cell string, width int) string { return strings.Join(wrapWords(cell, width), "\n") }

// fittedWidths returns the width of each column. While the table is too wide, it narrows whichever Text
// column is the widest. The table library cannot do that, because its own limit on a row cuts text off.
func (t *Table) fittedWidths() []int {
	widths := make([]int, len(t.columns))
	total := -len(columnGap)
	for i, c := range t.columns {
		if !t.shows(c) {
			continue
		}
		widths[i] = len(c.header)
		for _, row := range t.rows {
			widths[i] = max(widths[i], text.LongestLineLen(row[i].(string)))
		}
		total += len(columnGap) + widths[i]
	}
	for ; total > t.w.Width; total-- {
		widest := -1
		for i, c := range t.columns {
			canNarrow := c.wraps && widths[i] > max(len(c.header), minTextWidth)
			if canNarrow && (widest < 0 || widths[i] > widths[widest]) {
				widest = i
			}
		}
		if widest < 0 {
			break
		}
		widths[widest]--
	}
	return widths
}
