package health

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"
)

// FormatShards formats shard IDs, such as "the meta group and shards 1-3, 5".
func FormatShards(shards []uint32) string {
	if slices.Equal(shards, []uint32{0}) {
		return "the meta group"
	}
	var data []uint64
	prefix := ""
	for _, s := range shards {
		if s == 0 {
			prefix = "the meta group and "
		} else {
			data = append(data, uint64(s))
		}
	}
	return prefix + formatIDs("shard", data)
}

// formatNodes formats node IDs, such as "nodes 1-3, 5".
func formatNodes(nodes []uint64) string { return formatIDs("node", nodes) }

func formatIDs(noun string, ids []uint64) string {
	if len(ids) != 1 {
		noun += "s"
	}
	return noun + " " + ranges(ids)
}

// count formats n with a singular or plural noun.
func count(n uint64, noun string) string { return english.Plural(int(n), noun, "") }

func ranges(ids []uint64) string {
	ids = slices.Compact(slices.Sorted(slices.Values(ids)))
	if len(ids) == 0 {
		return "none"
	}
	var parts []string
	for i := 0; i < len(ids); {
		end := i
		for end+1 < len(ids) && ids[end+1] == ids[end]+1 {
			end++
		}
		switch {
		case end >= i+2:
			parts = append(parts, fmt.Sprintf("%d-%d", ids[i], ids[end]))
			i = end + 1
		default:
			parts = append(parts, strconv.FormatUint(ids[i], 10))
			i++
		}
	}
	return strings.Join(parts, ", ")
}

// formatDuration rounds d for display.
func formatDuration(d time.Duration) string {
	d = max(d, 0)
	if d >= 10*time.Second {
		return d.Round(time.Second).String()
	}
	return d.Round(100 * time.Millisecond).String()
}
