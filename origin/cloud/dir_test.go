package cloud

import (
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestDirectory(t *testing.T) {
	for name, parameters := range map[string]string{"default": "", "strict": "?strict=true"} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			var clock atomic.Int64 // the file system's own is too coarse to tell quick writes apart
			conform(t, subject{
				url: "file://" + dir + parameters,
				put: func(key string, data []byte, _ layout.Attributes) error {
					name := filepath.Join(dir, key)
					if err := os.MkdirAll(filepath.Dir(name), 0o700); err != nil {
						return err
					}
					if err := os.WriteFile(name, data, 0o600); err != nil {
						return err
					}
					return os.Chtimes(name, time.Time{}, time.Unix(clock.Add(1), 0))
				},
				remove:     func(key string) error { return os.Remove(filepath.Join(dir, key)) },
				missingURL: "file://" + filepath.Join(dir, "none"),
				variant:    parameters != "",
			})
			left, err := filepath.Glob(filepath.Join(dir, "*", origin.UploadDir, "*"))
			require.NoError(t, err)
			require.Empty(t, left)
		})
	}
}
