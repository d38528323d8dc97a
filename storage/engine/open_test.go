package engine

import (
	"errors"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/test/framework/faultfs"
	"github.com/kvd-io/kvd/test/framework/memfs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// crashedSample returns a function that makes copies of a crashed engine. It has files of every kind,
// ten log entries and a partly received snapshot.
func crashedSample(t *testing.T) func() Config {
	fs := memfs.New()
	cfg := testConfig(fs)
	cfg.MinPayloadBytes = 1
	cfg.MemTableBytes = 1 << 20
	cfg.KeepIncoming = true
	e := open(t, cfg)
	commitLog(t, e, func(b *LogBatch) error { return b.Append(1, entriesOf(1, 6, 1)) })
	b := e.Group(1).NewBatch()
	require.NoError(t, b.Put(1, []byte("key"), Value{Data: []byte("value")}))
	require.NoError(t, b.SetMeta(Meta{Applied: 5, AppliedTerm: 1}))
	require.NoError(t, b.Commit())
	incoming, err := e.NewIncoming(2)
	require.NoError(t, err)
	require.NoError(t, errors.Join(incoming.Save(nil), incoming.Suspend(), e.Close()))

	e = open(t, cfg)
	commitLog(t, e, func(b *LogBatch) error { return b.Append(1, entriesOf(6, 11, 1)) })
	require.NoError(t, fsutil.WriteFile(fs, "data/state/000999.sst", []byte("an unfinished table")))
	crashed := fs.CrashClone(vfs.CrashCloneCfg{})
	require.NoError(t, e.Close())
	return func() Config {
		cfg.FS = crashed.CrashClone(vfs.CrashCloneCfg{})
		return cfg
	}
}

func openAndScrub(t *testing.T, cfg Config) error {
	e, err := Open(cfg)
	if err != nil {
		return err
	}
	_, logErr := e.LogEntries(1, 1, 11, 1<<20)
	_, _, getErr := e.Group(1).Get(1, []byte("key"))
	return errors.Join(logErr, getErr, e.Scrub(t.Context(), nil), e.Collect(t.Context(), CollectOptions{}), e.Close())
}

func TestShortageIsNotDamage(t *testing.T) {
	testutil.Slow(t)
	sample := crashedSample(t)
	for shortage := range faultfs.Shortages(testutil.Seed(t)) {
		cfg := sample()
		short := cfg
		short.FS = inject(cfg.FS, errorfs.InjectorFunc(func(op errorfs.Op) error {
			if op.Kind == errorfs.OpFileSync && (op.Path == "data/log" || op.Path == "data/state") {
				return nil // Pebble would end the process, which is like any other crash
			}
			err := shortage.MaybeError(op)
			isTracked := isWAL(op.Path) || strings.Contains(op.Path, "MANIFEST")
			if err != nil && isTracked && op.Kind == errorfs.OpFileWrite {
				// Open cannot return until this write succeeds; see trackedFile.Write.
				shortage.End()
				return syscall.ENOMEM
			}
			return err
		}))
		short.OnCorruption = func(err error) { t.Errorf("%v: %v", shortage, err) }
		// Pebble retries a failed flush until it succeeds.
		short.OnBackgroundError = func(error) { shortage.End() }
		err := openAndScrub(t, short)
		require.NotErrorIs(t, err, ErrCorrupt, "%v", shortage)
		require.NotErrorIs(t, err, ErrFormat, "%v", shortage)

		e, err := Open(cfg)
		require.NoError(t, err, "%v", shortage)
		entries, err := e.LogEntries(1, 1, 11, 1<<20)
		require.NoError(t, err, "%v", shortage)
		require.Len(t, entries, 10, "%v", shortage)
		v, _, err := e.Group(1).Get(1, []byte("key"))
		require.NoError(t, err, "%v", shortage)
		require.Equal(t, "value", string(v.Data), "%v", shortage)
		require.Len(t, e.RecoveredIncoming(), 1, "%v", shortage)
		require.NoError(t, e.Close())
	}
}

// Pebble does not mark the errors that this damage causes.
func TestOpenFindsEvidence(t *testing.T) {
	sample := crashedSample(t)
	for name, c := range map[string]struct {
		file   string
		damage func(contents string) string // nil removes the file
	}{
		"missing table":  {file: ".sst"},
		"missing marker": {file: formatMarker},
		"short table":    {".sst", func(s string) string { return s[:len(s)-1] }},
		"long table":     {".sst", func(s string) string { return s + "x" }},
		"options":        {"OPTIONS", strings.NewReplacer("comparer=", "comparer=x").Replace},
	} {
		for _, dir := range []string{"data/log/", "data/state/"} {
			cfg := sample()
			names, err := cfg.FS.List(dir)
			require.NoError(t, err)
			names = slices.DeleteFunc(names, func(name string) bool { return !strings.Contains(name, c.file) })
			require.NotEmpty(t, names)
			for _, name := range names {
				contents, err := fsutil.ReadFile(cfg.FS, dir+name)
				require.NoError(t, errors.Join(err, cfg.FS.Remove(dir+name)))
				if c.damage != nil {
					require.NoError(t, fsutil.WriteFile(cfg.FS, dir+name, []byte(c.damage(string(contents)))))
				}
			}
			_, err = Open(cfg)
			require.ErrorIs(t, err, ErrCorrupt, "%s in %s", name, dir)
		}
	}
}

func TestEveryFlippedBitInATableIsEvidence(t *testing.T) {
	rng := newRand(t)
	e := openChecked(t, crashedSample(t)())
	names, err := liveTables(asDB(e.state))
	require.NoError(t, err)
	intact, err := fsutil.ReadFile(e.fs, "data/state/"+names[0])
	require.NoError(t, err)
	for i := range intact {
		table := slices.Clone(intact)
		table[i] ^= 1 << rng.Intn(8)
		require.NoError(t, fsutil.WriteFile(e.fs, "table", table))
		err := e.scrubTable(t.Context(), "table")
		require.ErrorIs(t, tableError("table", err), ErrCorrupt, "byte %d of %d", i, len(table))
	}
}
