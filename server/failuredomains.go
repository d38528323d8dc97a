package server

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/cockroachdb/pebble/v2/vfs"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/fsutil"
	"github.com/kvd-io/kvd/server/internal/datadir"
)

// domainsFile keeps the failure domains in which a node was when it served last. Group 0
// does not record them before a node joins, drains or leaves, as a node of the first
// version could not follow it then; and where that begins while this one is down, it is
// recorded without.
const (
	domainsFile   = "domains.json"
	domainsFormat = 1
)

// domains of failure of one node. "": in none of that kind.
type domains struct {
	Format int    `json:"format"`
	Zone   string `json:"zone"`
	Rack   string `json:"rack"`
	Host   string `json:"host"`
}

func (d domains) same(as domains) bool {
	d.Format = as.Format
	return d == as
}

// loadDomains returns nil where nothing usable is kept: what group 0 has recorded of the
// node counts then. A file of a newer version is refused.
func (n *Node) loadDomains() (*domains, error) {
	path := filepath.Join(n.dir.Path(), domainsFile)
	b, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("%w: read %s: %w", ErrDataDir, path, err)
	}
	if err := datadir.CheckFormat(path, b, domainsFormat); err != nil {
		return nil, err
	}
	d := &domains{}
	if err := json.Unmarshal(b, d); err != nil || d.Format != domainsFormat {
		n.log.Warn("the zone and the rack in which this node was can not be read: those count that are given, or else those that the cluster has recorded", "file", path, "format", d.Format, "err", err)
		return nil, nil
	}
	return d, nil
}

// before is where this node was: by its own word, or by that of group 0. Its own is never
// the older one, since it is kept before anyone is told.
func (n *Node) before() domains {
	if kept := n.kept.Load(); kept != nil {
		return *kept
	}
	have := n.directory().find(n.id())
	return domains{domainsFormat, have.GetZone(), have.GetRack(), have.GetHost()}
}

// domains of failure in which this node is: those of its configuration, and those in which
// it was where that says nothing. Replicas are placed by them, so a start from which a flag
// was left out must not tell the cluster that the node is nowhere.
func (n *Node) domains() (zone, rack, host string) {
	was := n.before()
	zone, rack, host = cmp.Or(n.cfg.Zone, was.Zone), cmp.Or(n.cfg.Rack, was.Rack), cmp.Or(n.cfg.Host, was.Host)
	if n.cfg.NoZone {
		zone = ""
	}
	if n.cfg.NoRack {
		rack = ""
	}
	return zone, rack, host
}

// keepDomains notes them for the starts to come, and says once what of them is not as the
// configuration alone would have it.
func (n *Node) keepDomains() error {
	was := n.before()
	zone, rack, host := n.domains()
	now := domains{domainsFormat, zone, rack, host}
	if zone != n.cfg.Zone || rack != n.cfg.Rack {
		n.log.Info("no zone or rack was given, so this node stays in those in which it was; give an empty one to take it out", "zone", zone, "rack", rack)
	}
	if !was.same(domains{}) && !was.same(now) {
		n.log.Warn("this node is in other failure domains than before; replicas may move for that",
			"zone", zone, "rack", rack, "host", host, "zone before", was.Zone, "rack before", was.Rack, "host before", was.Host)
	}
	if kept := n.kept.Load(); kept != nil && *kept == now {
		return nil
	}
	b, err := json.Marshal(now)
	if err != nil {
		return fmt.Errorf("server: encode failure domains: %w", err)
	}
	if err := fsutil.WriteFile(vfs.Default, filepath.Join(n.dir.Path(), domainsFile), append(b, '\n')); err != nil {
		return fmt.Errorf("%w %s: write %s: %w", ErrDataDir, n.dir.Path(), domainsFile, err)
	}
	n.kept.Store(&now)
	return nil
}

// ownWords is what the nodes say of themselves, where group 0 has recorded nothing yet; it
// is empty where it has.
func (n *Node) ownWords(hellos map[uint64]*kvdv1.HelloResponse) map[uint64]*kvdv1.NodeRecord {
	words := map[uint64]*kvdv1.NodeRecord{}
	if n.registry.Written() {
		return words
	}
	for id, h := range hellos {
		if r := h.GetRecord(); r.GetNodeId() == id && r.GetIncarnation() == n.recorded(id) && checkNodeTexts(r) == nil {
			words[id] = r
		}
	}
	return words
}

// recordAll has group 0 record what all nodes say of themselves, before what the registry is
// begun for: its leader would place replicas by the domains of those who told theirs first.
func (n *Node) recordAll(ctx context.Context) error {
	hellos := n.askHello(ctx)
	n.lastWords.addTo(hellos)
	words := n.ownWords(hellos)
	for _, r := range n.registry.Nodes() {
		mine := words[r.GetNodeId()]
		if mine == nil {
			continue // it tells by itself when it can: see announce
		}
		if _, err := n.proposeNode(ctx, &kvdv1.NodeOp{Change: &kvdv1.NodeOp_Update{Update: mine}}); err != nil {
			return err
		}
	}
	return nil
}
