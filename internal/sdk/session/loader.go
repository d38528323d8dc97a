package session

import (
	"context"
	"fmt"
	"hash/crc32"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
)

// ReportLoaders sends the usage of data loaders to one node. Clients spread their reports over the
// nodes, and each stays with its node until a report fails.
func (c *Cluster) ReportLoaders(ctx context.Context, loaders []*kvdv1.LoaderUsage) error {
	s := c.Members.Session(c.reportsTo.Load())
	if s == nil {
		sessions := c.Members.Sessions()
		if len(sessions) == 0 {
			return fmt.Errorf("report loader usage: no node is connected: %w", kvd.ErrUnavailable)
		}
		choice := crc32.ChecksumIEEE([]byte(c.cfg.ClientName)) + c.failedReports.Load()
		s = sessions[choice%uint32(len(sessions))]
		c.reportsTo.Store(s.NodeID)
	}
	_, err := s.remote.Access.ReportReads(ctx, &kvdv1.ReportReadsRequest{SessionId: s.id, Loaders: loaders})
	if err != nil {
		c.failedReports.Add(1)
		c.reportsTo.Store(0)
		return fmt.Errorf("report loader usage to node %d: %w: %w", s.NodeID, kvd.ErrUnavailable, err)
	}
	return nil
}
