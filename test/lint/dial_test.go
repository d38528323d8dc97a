package lint

import (
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// A node's credentials belong to its connections, so a call cannot omit them as long as all
// connections come from one place.
func TestNodesDialInOnePlace(t *testing.T) {
	dial := regexp.MustCompile(`\bgrpc\.(NewClient|Dial|DialContext)\(`)
	root := os.DirFS("../..")
	var dialers []string
	require.NoError(t, fs.WalkDir(root, "server", func(file string, _ fs.DirEntry, err error) error {
		if file == servertest {
			return fs.SkipDir
		}
		if err != nil || !strings.HasSuffix(file, ".go") || strings.HasSuffix(file, "_test.go") {
			return err
		}
		src, err := fs.ReadFile(root, file)
		for range dial.FindAll(src, -1) {
			dialers = append(dialers, file)
		}
		return err
	}))
	require.Equal(t, []string{"server/internal/cluster/peer/pool.go"}, dialers, "use peer.Transport to reach another node")
}
