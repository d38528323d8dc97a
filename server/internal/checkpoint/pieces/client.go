package pieces

import (
	"context"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
)

// reportTimeout is short, because a node reports to one shard after another and soon does so again.
const reportTimeout = 2 * time.Second

// A Client lets any node consult the Directory of the node that leads a piece's shard. Its errors are
// status errors.
type Client struct {
	Router *router.Router
	Local  *Directory // this node's own
}

// Locate sends Pieces.Locate to the leader of the upload's shard, or to any replica if it allows that.
func (c *Client) Locate(ctx context.Context, req *kvdv1.LocatePiecesRequest) (*kvdv1.LocatePiecesResponse, error) {
	id, err := parsePieceID(req)
	if err != nil {
		return nil, err
	}
	route := router.Route{Shard: id.upload.Shard()}
	return router.Call(ctx, c.Router, route, kvdv1.Pieces_Locate_FullMethodName, req, c.Local.locate)
}

// Report sends Pieces.Report to the leader of the request's shard.
func (c *Client) Report(ctx context.Context, req *kvdv1.ReportCopiesRequest) (*kvdv1.ReportCopiesResponse, error) {
	route := router.Route{Shard: req.GetShard(), Timeout: reportTimeout}
	return router.Call(ctx, c.Router, route, kvdv1.Pieces_Report_FullMethodName, req, c.Local.report)
}
