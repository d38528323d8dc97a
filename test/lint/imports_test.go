package lint

import (
	"fmt"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const modulePrefix = "github.com/kvd-io/kvd/"

// layers orders the packages in a directory from lowest to highest. A package may import only those
// before it, and never the parent package that wires them together. The server has two levels: its
// groups, and the components of each group.
var layers = map[string][]string{
	"server": {"shared", "cluster", "access", "kvstore", "cache", "state", "checkpoint", "grpcapi", "clustertest"},

	"server/internal/shared": {"rpcerr", "lifecycle", "proposal", "traffic"},
	"server/internal/cluster": {
		"datadir", "peerhealth", "gossip", "peer", "router", "meta", "membership", "repair", "placement", "controller",
	},
	"server/internal/access": {"admission", "auth", "audit", "locate", "clientsession"},
	"server/internal/kvstore": {
		"fsm", "migrate", "snapshot", "replica", "integrity", "kv", "quota", "sweeper", "salvage",
	},
	"server/internal/cache":      {"chunks", "catalog", "readthrough", "evictable", "jobs"},
	"server/internal/checkpoint": {"pieces", "holder", "writeback"},
	"server/internal/grpcapi":    {"activity"},

	"cmd/kvd-csi": {"ipc", "mounter", "plugin"},
	"internal/sdk": {"conn", "leader", "session", "owner", "poll", "lock", "read", "write", "chunk",
		"blob", "revision", "object", "core", "admin", "promstats", "clienttest", "sessiontest"},
}

// base may be imported by any package, so its packages import only each other.
const base = "internal/base/..."

// kvd's own programs use the SDK through these packages. Whoever may import core or api may also import values.
const (
	core   = "internal/sdk/core"
	admin  = "internal/sdk/admin"
	values = "internal/api/kvd"
)

// servertest starts whole nodes for tests.
const servertest = "server/servertest"

// allowed maps a directory to the packages of this module that non-test code in it may import. The
// entry of the closest parent directory applies. A pattern "x/..." matches x and its subpackages.
var allowed = map[string][]string{
	"api":            {"storage/layout"},
	values:           {"storage/layout"},
	"rdma":           {"rdma", "rdma/wire"},
	"rdma/rdmatest":  {"rdma", "test/framework/testutil"},
	"rdma/tcp":       {"rdma", "storage/layout"}, // the serving side of the TCP transport performs index lookups
	"rdma/verbs":     {"rdma", "rdma/wire", "rdma/verbs/ibv"},
	"rdma/verbs/ibv": nil,
	"storage/layout": nil,
	"storage/arena":  {"rdma", "storage/layout"},
	"storage/engine": {"api/...", "storage/vlog"},
	"storage/vlog":   {},

	"storage/diskcache": {"storage/layout"},
	"storage/index":     {"storage/layout"},
	"storage/piece":     {"storage/layout"},
	"origin":            {"storage/layout", "origin"},
	"origin/cloud":      {"storage/layout", "origin", "origin/dirstore"},

	"raft":   {"api/..."},
	"server": {"api/...", "raft", "rdma/...", "storage/...", "origin/...", "server/internal/..."},
	"client": {core},
	"internal/sdk": {"api/...", "rdma/...", "storage/index", "storage/layout",
		"origin", "origin/direct", "internal/sdk/..."},
	"client/clientprom": {"client", core, "internal/sdk/promstats"},
	"client/kvdtest":    {"client", "server", "origin", "origin/dirstore"},
	"client/local":      {core, "internal/frontend/localcache"},

	servertest: {"api/...", "server", "server/internal/...", "test/...", core, admin,
		"raft", "rdma/...", "storage/...", "origin/..."},

	"server/internal/clustertest": {"api/...", "server/internal/...", "test/...", "raft", "storage/...", "origin/..."},
	"internal/sdk/sessiontest":    {"internal/sdk/...", "test/...", "rdma"},
	"internal/sdk/clienttest":     {"api/...", "internal/sdk/...", "test/...", "rdma", "storage/...", "origin/..."},

	// Front ends and diagnostics do not import each other.
	"internal/frontend/agent": {core, "internal/frontend/agent/putqueue", "internal/frontend/localcache",
		"internal/frontend/revisionfile", "rdma"}, // for the memory that it shares with Python and a device
	"internal/frontend/localcache": {core, "storage/layout", "origin/..."},
	"internal/frontend/localcache/node": {"internal/frontend/localcache", core, admin, "raft", "rdma/...",
		"server", "storage/...", "origin/..."},
	"internal/frontend/mount":            {core, "internal/frontend/mount/..."},
	"internal/frontend/mount/filesystem": {core, "internal/frontend/mount/fuseconn"},
	"internal/frontend/mount/fuseconn":   nil,
	"internal/frontend/revisionfile":     {core, "internal/frontend/localcache"},
	"cmd/kvd-s3/internal/s3gateway":      {core, admin, "internal/sdk/promstats"},

	"internal/ops/bench":  {core, admin},
	"internal/ops/doctor": {core, "internal/ops/bench", "internal/ops/rdmacheck", "rdma/..."},
	"internal/ops/health": {"api/...", core, admin},
	"internal/ops/status": {"api/...", admin, "internal/ops/health"},
	"server/web":          {"api/...", core, admin, "internal/ops/status"},

	"internal/ops/backup":         {"api/...", core, "storage/layout"},
	"internal/ops/devcluster":     nil,
	"internal/ops/rdmacheck":      {"rdma"},
	"internal/ops/drain":          {"api/...", core, admin, "internal/ops/health"},
	"test":                        {"..."},
	"test/framework/tools":        nil,
	"internal/tools":              nil,
	"test/framework/tools/s3test": {"test/framework/s3test"},

	"test/framework/tools/fakeverbs": {"test/framework/fakeverbs"},

	"cmd": {"..."},
	"bench": {"bench/...", "client", "client/local", core, admin, "internal/ops/bench", "internal/ops/devcluster",
		"test/framework/daemon", "test/framework/netns", "test/framework/s3test", "storage/piece"},
	"jepsen/sim": {"..."},
	"demo":       {"client", admin, values, "internal/ops/devcluster", "test/framework/s3test"},
	"jepsen": {"api/...", core, admin, "jepsen/...", "internal/ops/health",
		"test/framework/corrupt", "test/framework/faultfs", "test/framework/faults", "test/framework/netns",
		"test/framework/s3test", "test/framework/testcreds", "storage/layout"},
}

func matches(pkg string, patterns ...string) bool {
	return slices.ContainsFunc(patterns, func(p string) bool {
		prefix, wildcard := strings.CutSuffix(p, "...")
		return p == pkg || (wildcard && strings.HasPrefix(pkg+"/", prefix))
	})
}

// pieceImporters may use the files in which pieces are stored. Package salvage reads those of stopped nodes.
var pieceImporters = []string{
	"server/internal/checkpoint/...", "server/internal/kvstore/salvage", "test/...", "bench/...", "jepsen/sim",
}

// layerOf returns the entry of layers[dir] that contains a package, or "" if the package is not below dir.
func layerOf(dir, pkg string) string {
	rest, ok := strings.CutPrefix(pkg, dir+"/")
	if !ok {
		return ""
	}
	if !strings.Contains(dir, "internal/") {
		rest, ok = strings.CutPrefix(rest, "internal/")
		if !ok {
			return ""
		}
	}
	layer, _, _ := strings.Cut(rest, "/")
	return layer
}

// checkLayers returns an error if an import goes upward in one of the orders in layers.
func checkLayers(from, to string) error {
	for dir, order := range layers {
		importer := layerOf(dir, from)
		imported := layerOf(dir, to)
		switch {
		case importer == "":
		case to == dir:
			return fmt.Errorf("%s imports its parent", importer)
		case imported == "" || imported == importer:
		case !slices.Contains(order, imported) || slices.Index(order, imported) > slices.Index(order, importer):
			return fmt.Errorf("%s is not listed as a layer below %s", imported, importer)
		}
	}
	return nil
}

// clusterTested are the packages of the SDK and the server whose tests start clusters. Each links a whole
// node into its test binary, which adds two seconds to every run, so keep them few.
var clusterTested = []string{
	admin, "internal/sdk/blob", "internal/sdk/lock", "internal/sdk/object", "internal/sdk/revision",
	"server/internal/access", "server/internal/cache", "server/internal/checkpoint", "server/internal/cluster",
	"server/internal/cache/evictable", "server/internal/kvstore", "server/internal/state/integration",
}

// checkTestImport is checkImport for a test file.
func checkTestImport(file, to string) error {
	from := path.Dir(file)
	if matches(from, clusterTested...) && matches(to, servertest, "server", admin) {
		return nil
	}
	parent, _, isComponent := strings.Cut(from, "/internal/")
	needsParent := isComponent && matches(to, parent, servertest)
	lowLevel := matches(from, "api/...", "raft/...", "rdma/...", "storage/...", "origin/...", "internal/sdk/...")
	if needsParent || (lowLevel && matches(to, "server/...", "client/...", "jepsen/...")) {
		return fmt.Errorf("%s: a test that needs %s belongs in a higher layer", file, to)
	}
	return nil
}

// checkImport returns an error if the given file must not import the given package. Both paths are
// relative to the module root.
func checkImport(file, to string) error {
	if strings.HasSuffix(file, "_test.go") {
		return checkTestImport(file, to)
	}
	from := path.Dir(file)
	if to == "origin/cloud" && !matches(from, "cmd/kvd", "internal/frontend/localcache/...") {
		return fmt.Errorf("%s: only kvd and the programs that work without a cluster may link the cloud SDKs", file)
	}
	if matches(to, base) {
		return nil
	}
	if to == "storage/piece" && !matches(from, pieceImporters...) {
		return fmt.Errorf("%s: only the checkpoint group may use the files of pieces", file)
	}
	if err := checkLayers(from, to); err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	for dir := from; dir != "."; dir = path.Dir(dir) {
		if patterns, ok := allowed[dir]; ok {
			if matches(to, patterns...) || (to == values && (matches(core, patterns...) || matches("api", patterns...))) {
				return nil
			}
			break
		}
	}
	return fmt.Errorf("%s: the import table does not allow %s", file, to)
}

// TestImports checks that every import follows the layering rules. It parses the source files
// instead of loading packages, so that it covers every build tag and platform.
func TestImports(t *testing.T) {
	root, checked := os.DirFS("../.."), 0
	require.NoError(t, fs.WalkDir(root, ".", func(file string, _ fs.DirEntry, err error) error {
		if err != nil || path.Ext(file) != ".go" {
			return err
		}
		src, err := fs.ReadFile(root, file)
		require.NoError(t, err)
		f, err := parser.ParseFile(token.NewFileSet(), file, src, parser.ImportsOnly)
		require.NoError(t, err)
		for _, spec := range f.Imports {
			imported := strings.Trim(spec.Path.Value, `"`)
			if imported == "C" {
				assert.Contains(t, []string{"rdma/verbs/ibv", "internal/base/memory"}, path.Dir(file), "unexpected use of cgo")
			}
			if to, ok := strings.CutPrefix(imported, modulePrefix); ok {
				checked++
				assert.NoError(t, checkImport(file, to))
			}
		}
		return nil
	}))
	require.NotZero(t, checked)
}

func TestCheckImportRejects(t *testing.T) {
	for _, c := range []struct{ file, to string }{
		{"rdma/a.go", "api/kvd/v1"},
		{"rdma/shm/a.go", "storage/layout"},
		{"raft/a_test.go", "server"},
		{"client/a.go", "server"},
		{"client/a.go", "internal/sdk/admin"},
		{"client/a.go", "internal/sdk/object"},
		{"internal/sdk/read/a.go", "client"},
		{"internal/sdk/read/a_test.go", "client"},
		{"internal/sdk/session/a.go", "internal/sdk/read"},
		{"internal/sdk/chunk/a.go", "internal/sdk/object"},
		{"internal/frontend/agent/a.go", "internal/sdk/object"},
		{"internal/frontend/agent/a.go", "client"},
		{"internal/sdk/read/a_test.go", servertest},
		{"internal/sdk/object/a.go", servertest},
		{"internal/sdk/object/a_test.go", "client"},
		{"server/a.go", "test/framework/testutil"},
		{"server/a.go", servertest},
		{"server/internal/kvstore/fsm/a_test.go", servertest},
		{"server/internal/kvstore/fsm/a.go", "server"},
		{"server/internal/kvstore/fsm/a_test.go", "server"},
		{"server/internal/kvstore/fsm/a.go", "server/internal/kvstore"},
		{"server/internal/kvstore/fsm/a.go", "server/internal/kvstore/kv"},
		{"server/internal/kvstore/kv/a.go", "server/internal/checkpoint/writeback"},
		{"server/internal/kvstore/a.go", "server/internal/cache"},
		{"server/internal/kvstore/kv/a.go", "server/internal/unlisted"},
		{"server/internal/kvstore/unlisted/a.go", "server/internal/kvstore/fsm"},
		{"server/internal/cache/readthrough/a.go", "storage/piece"},
		{"internal/base/clock/a.go", "rdma"},
		{"unlisted/a.go", "raft"},
	} {
		assert.Error(t, checkImport(c.file, c.to), "%s imports %s", c.file, c.to)
	}
}

// TestModuleGraph checks that the users of the SDK do not inherit what only the nested modules need.
func TestModuleGraph(t *testing.T) {
	requirements, err := os.ReadFile("../../go.mod")
	require.NoError(t, err)
	for _, module := range []string{modulePrefix, "versitygw", "gofiber", "porcupine", "go-redis", "go.etcd.io/etcd"} {
		assert.NotContains(t, string(requirements), module)
	}
}
