package object

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRecordsKeepTheOrderOfTheLog(t *testing.T) {
	var writes []writtenItem
	for _, item := range []Item{
		{Key: []byte("dirty"), WriteOrder: 4},
		{Key: []byte("marker"), ModTime: 3000},
		{Key: []byte("data"), WriteOrder: 3, originTime: 2000},
		{Key: []byte("log that was uploaded late"), WriteOrder: 2, originTime: 9000},
		{Key: []byte("dirty log"), WriteOrder: 1},
		{Key: []byte("old"), ModTime: 1000},
	} {
		writes = append(writes, newWrittenItem(item))
	}
	followLog(writes)
	slices.SortFunc(writes, compareWrites)
	var keys []string
	for _, w := range writes {
		keys = append(keys, string(w.Key))
	}
	require.Equal(t, []string{"old", "dirty log", "log that was uploaded late", "data", "marker", "dirty"}, keys)
}
