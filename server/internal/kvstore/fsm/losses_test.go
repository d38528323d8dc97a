package fsm

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func lostFiles(directory string, count int) (losses []*kvdv1.Loss) {
	for i := range count {
		key := fmt.Sprintf("%sstep-%d/%s-%d", directory, i%3, strings.Repeat("x", 900), i)
		losses = append(losses, &kvdv1.Loss{Key: []byte(key), Directory: []byte(directory)})
	}
	return losses
}

func TestBoundedLossesOmitNothing(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	var record Losses
	var all, unresolved []*kvdv1.Loss
	for job := range 400 {
		directory := fmt.Sprintf("team-%d/job-%d/", random.IntN(3), job)
		lost := lostFiles(directory, 1<<random.IntN(9))
		record = record.withRollback(lost, nil)
		sample := lost[random.IntN(len(lost))]
		all = append(all, sample)
		if random.IntN(2) == 0 {
			record = record.withResolved(func(loss *kvdv1.Loss) bool { return isUnder(loss, []byte(directory)) })
		} else {
			unresolved = append(unresolved, sample)
		}
		require.LessOrEqual(t, sizeOfLosses(record.Unresolved...), maxLossBytes)
		require.LessOrEqual(t, sizeOfLosses(record.Resolved...), maxLossBytes)
	}
	for _, loss := range all {
		require.NotEmpty(t, record.Since(loss.Rollback-1, loss.Key))
	}
	for _, loss := range unresolved {
		require.NotEmpty(t, record.UnresolvedUnder(loss.Key))
		require.NotEmpty(t, record.UnresolvedAround(loss.Directory))
	}
	require.Empty(t, record.Since(record.LastRollback-100, []byte("team-0/healthy/")))
}

func TestLargeLossStaysInItsDirectory(t *testing.T) {
	few := lostFiles("runs/a/", 3)
	record := Losses{}.withRollback(few, nil).withRollback(lostFiles("runs/b/", 1000), nil)
	require.Equal(t, few, record.UnresolvedUnder([]byte("runs/a/")))
	require.EqualValues(t, 999, Summarize(record.UnresolvedUnder([]byte("runs/b/"))).OtherKeys)
	require.Empty(t, record.Since(0, []byte("runs/c/")))
}

func TestUnionKeepsAcknowledgments(t *testing.T) {
	saved := Losses{}.withRollback(lostFiles("a/", 2), nil)
	own := saved.withResolved(func(*kvdv1.Loss) bool { return true })
	saved = saved.withRollback(lostFiles("b/", 1), nil)
	both := own.union(saved)
	require.Equal(t, saved.UnresolvedUnder([]byte("b/")), both.Unresolved)
	require.Len(t, both.Resolved, 2)
	require.EqualValues(t, 2, both.LastRollback)
}
