package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/parse"
)

const defaultPort = 7400

// SplitJoinAddress parses HOST[:PORT]. The port defaults to 7400.
func SplitJoinAddress(s string) (host, port string, err error) {
	host, number, err := parse.Address(s, defaultPort)
	if err != nil {
		return "", "", fmt.Errorf("--join address %w; expected HOST or HOST:PORT, such as kvd-0.kvd:7400", err)
	}
	return host, strconv.Itoa(number), nil
}

// seed is an address of a node to join, resolved from a name in Config.Join.
type seed struct {
	address   string
	authority string // the name given in --join, which the seed's TLS certificate must match
}

// resolveSeeds resolves HOST[:PORT] names. If only some names resolve, it returns their addresses
// together with an error for the rest.
func (m *Manager) resolveSeeds(ctx context.Context, names []string) (seeds []seed, errs error) {
	for _, name := range names {
		host, port, err := SplitJoinAddress(name)
		if err != nil {
			return nil, err
		}
		ips, err := m.lookup(ctx, host)
		errs = appendError(errs, err)
		for _, ip := range ips {
			if s := (seed{net.JoinHostPort(ip, port), net.JoinHostPort(host, port)}); !slices.Contains(seeds, s) {
				seeds = append(seeds, s)
			}
		}
	}
	return seeds, errs
}

// lookup returns at least one IP address for host, or an error.
func (m *Manager) lookup(ctx context.Context, host string) ([]string, error) {
	if _, err := netip.ParseAddr(host); err == nil {
		return []string{host}, nil
	}
	ips, err := m.cfg.Lookup(ctx, host)
	if err != nil || len(ips) == 0 {
		return nil, fmt.Errorf("cannot resolve %s: %w", host, cmp.Or(err, errors.New("no addresses found")))
	}
	return ips, nil
}

// callSeed runs f over a temporary connection to the seed node s.
func (m *Manager) callSeed(s seed, f func(kvdv1.PeerClient) error) error {
	conn, err := m.transport.NewConn(s.address, grpc.WithAuthority(s.authority))
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	return f(kvdv1.NewPeerClient(conn))
}

// seedGroup identifies the seed addresses that were resolved from the same --join name and have the
// same IP version.
type seedGroup struct {
	name string
	ipv6 bool
}

func (s seed) group() seedGroup { return seedGroup{s.authority, strings.HasPrefix(s.address, "[")} }

// seedErrors combines the errors of the seeds that did not respond; errs[i] belongs to seeds[i]. A
// name may resolve to both IPv4 and IPv6 addresses although its nodes listen on only one address
// family, so errors for one family are ignored if all addresses of the other family responded.
func seedErrors(seeds []seed, errs []error) (err error) {
	failures := map[seedGroup]error{}
	for i, s := range seeds {
		failures[s.group()] = cmp.Or(failures[s.group()], errs[i])
	}
	for i, s := range seeds {
		if failure, exists := failures[seedGroup{s.authority, !s.group().ipv6}]; !exists || failure != nil {
			err = appendError(err, errs[i])
		}
	}
	return err
}

// appendError is like errors.Join, but keeps the message on one line.
func appendError(errs, err error) error {
	if errs == nil || err == nil {
		return cmp.Or(errs, err)
	}
	return fmt.Errorf("%w; %w", errs, err)
}

// refreshFromSeeds exchanges addresses with the seeds, in case every known member has changed its
// address or left. It fails only if all seeds other than this node belong to other clusters. On a
// cache node it never fails, because Registrar.Rejoin moves such a node to the other cluster.
func (m *Manager) refreshFromSeeds(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	seeds, resolveErr := m.resolveSeeds(ctx, m.cfg.Join)
	seeds = slices.DeleteFunc(seeds, func(s seed) bool { return s.address == m.address })
	responses := make([]*kvdv1.HelloResponse, len(seeds))
	var wg sync.WaitGroup
	for i, s := range seeds {
		wg.Go(func() {
			_ = m.callSeed(s, func(c kvdv1.PeerClient) (err error) {
				responses[i], err = c.Hello(ctx, &kvdv1.HelloRequest{From: m.Self(), Record: m.record()})
				return err
			})
		})
	}
	wg.Wait()
	var foreign error
	allForeign := resolveErr == nil
	for i, resp := range responses {
		switch cluster := resp.GetSelf().GetClusterId(); {
		case resp.GetSelf().GetBootId() == m.cfg.BootID:
		case cluster == "":
			allForeign = false
		case cluster != m.ClusterID():
			foreign = refused("%s belongs to cluster %s, but the node at %s belongs to cluster %s; "+
				"correct --join or --data-dir", m.dir.Path(), m.ClusterID(), seeds[i].address, cluster)
		default:
			allForeign = false
			m.Update(resp.GetNodesIndex(), resp.GetNodes())
			m.noteAddress(resp.GetSelf(), resp.GetRecord())
		}
	}
	if !allForeign || m.isCache() {
		return nil
	}
	return foreign
}
