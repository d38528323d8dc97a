package core

import "context"

// Versioning says whether tagged revisions stay readable after their objects are replaced or deleted.
type Versioning struct {
	// Enabled means that the origin keeps such versions until its own rules expire them, and that the
	// node can read them.
	Enabled bool `json:"enabled"`
	// Doubt, if not empty, says why the node cannot confirm or rule that out, and gives a remedy.
	Doubt string `json:"doubt,omitempty"`
}

// Warning returns what the creator of a tag should be told, or "" if versioning is enabled.
func (v Versioning) Warning() string {
	switch {
	case v.Enabled:
		return ""
	case v.Doubt != "":
		return "the tag may not keep its bytes if objects are replaced or deleted: " + v.Doubt
	}
	return "the bucket has no versioning, so the tag does not keep the bytes of objects that are replaced or deleted"
}

// Versioning has a node ask the origin of a cache namespace. It requires write permission.
func (c *Client) Versioning(ctx context.Context) (Versioning, error) {
	_, origin, err := c.connectOrigin(ctx, "get versioning")
	if err != nil {
		return Versioning{}, err
	}
	resp, err := origin.Versioning(ctx)
	return Versioning{Enabled: resp.GetEnabled(), Doubt: resp.GetDoubt()}, err
}
