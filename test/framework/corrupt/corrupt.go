// Package corrupt damages the data directory of a stopped node, for tests with real processes.
package corrupt

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
)

// FileTypes has a pattern for each type of file in a data directory.
var FileTypes = []string{
	"log/wal/*.log", "log/*.sst", "log/MANIFEST-*", "state/*.sst", "state/MANIFEST-*", "values/*",
	"cluster.json", "*.json", "[FS]*", "*/OPTIONS-*",
}

// An Edit damages content at an offset. It may modify content and returns the new content.
type Edit func(content []byte, offset int) []byte

// FlipBit inverts one bit.
func FlipBit(content []byte, offset int) []byte {
	content[offset] ^= 1 << (offset % 8)
	return content
}

// Truncate removes the end of the file.
func Truncate(content []byte, offset int) []byte { return content[:offset] }

// File applies edit to a random file in dir that matches pattern. The offset is random too, but
// excludes trailing zeros, which are usually preallocated space. File returns the file name and
// offset, or "" if no matching file has content.
func File(dir, pattern string, edit Edit, rng *rand.Rand) (string, error) {
	files, err := filepath.Glob(filepath.Join(dir, pattern))
	for _, i := range rng.Perm(len(files)) {
		content, err := os.ReadFile(files[i])
		if err != nil {
			return "", err
		}
		if used := len(bytes.TrimRight(content, "\x00")); used > 0 {
			offset := rng.IntN(used)
			where := fmt.Sprintf("%s at byte %d of %d", strings.TrimPrefix(files[i], dir+"/"), offset, used)
			return where, os.WriteFile(files[i], edit(content, offset), 0o600)
		}
	}
	return "", err
}
