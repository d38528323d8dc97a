package cache_test

import (
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// listingOf returns the names and sizes that a listing of files must have.
func listingOf(files map[string]int, prefix, delimiter, after string) (lines []string) {
	for _, key := range slices.Sorted(maps.Keys(files)) {
		rest, ok := strings.CutPrefix(key, prefix)
		size := files[key]
		if dir, _, isDir := strings.Cut(rest, "/"); isDir && delimiter != "" {
			key = prefix + dir + "/"
			size = 0
		}
		if ok && key > after {
			lines = append(lines, fmt.Sprint(key, " ", size))
		}
	}
	return slices.Compact(lines)
}

func TestListingAboveABoundaryWhoseUploadsAreDenied(t *testing.T) {
	withSlowUploads(t, 1, func(t *testing.T, s *slowUploads) {
		random := rand.New(rand.NewPCG(testutil.Seed(t), 0))
		writer := s.writer()
		s.ClientConfig.Writable = true
		root := s.Dial(servertest.BucketURL)
		s.Save(root, "zebra", "1")
		files := map[string]int{"zebra": 1, "proj/data/old": len("sample"), "proj/stuck": 1}
		change := func() {
			key := fmt.Sprint([]string{"", "data/", "new/", "new/deep/"}[random.IntN(4)], random.IntN(3))
			// A directory whose files await deletion is still listed, so only a directory that stays loses files.
			if files["proj/"+key] > 0 && !strings.HasPrefix(key, "new/") {
				_, err := writer.Delete(s.Ctx, []byte(key))
				require.NoError(t, err)
				delete(files, "proj/"+key)
				return
			}
			files["proj/"+key] = 1 + random.IntN(9)
			s.Save(writer, key, strings.Repeat("x", files["proj/"+key]))
		}
		for range 6 {
			change()
		}
		s.failures.Store("stuck", origin.ErrDenied)
		s.Save(writer, "stuck", "1")
		for range 12 {
			change()
			for _, prefix := range []string{"", "pro", "proj/", "proj/data/", "proj/new/"} {
				delimiter := []string{"", "/"}[random.IntN(2)]
				after := []string{"", "proj/1", "proj/new/1"}[random.IntN(3)]
				var got []string
				opts := []core.ListOption{core.KeysOnly(), core.Delimiter([]byte(delimiter)), core.StartAfter([]byte(after))}
				for item, err := range root.List(s.Ctx, []byte(prefix), opts...) {
					require.NoError(t, err)
					got = append(got, fmt.Sprint(string(item.Key), " ", item.Size))
				}
				require.Equal(t, listingOf(files, prefix, delimiter, after), got, "%q %q %q", prefix, delimiter, after)
			}
		}
		s.failures.Clear()
	})
}

// A mount looks an open log up before it reads, to find out whether the log has grown.
func TestOpenLogAboveABoundaryOutlastsItsNextUpload(t *testing.T) {
	for _, size := range []int{10, 3 << 20} {
		withSlowUploads(t, 1, func(t *testing.T, s *slowUploads) {
			writer := s.writer()
			root := s.Dial(servertest.BucketURL)
			length := 0
			grow := func(n int) {
				_, err := writer.Append(s.Ctx, []byte("log"), make([]byte, n))
				require.NoError(t, err)
				length += n
				info, err := root.Stat(s.Ctx, []byte("proj/log"))
				require.NoError(t, err)
				require.EqualValues(t, length, info.Size)
				time.Sleep(time.Second)
			}
			grow(size)
			for range 3 {
				r, err := root.Open(s.Ctx, []byte("proj/log"))
				require.NoError(t, err)
				grow(1)
				data, err := io.ReadAll(r)
				require.NoError(t, err)
				require.Len(t, data, length-1)
				require.NoError(t, r.Close())
			}
		})
	}
}
