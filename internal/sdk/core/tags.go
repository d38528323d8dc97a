package core

import (
	"context"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/internal/sdk/read"
)

// AmbiguityWarnings returns a warning for each URL above or under c's that has a tag with the name of one
// that c has just created. It sees the same tags as [Client.Revisions]. A failure to read them is
// also a warning, because the new tag exists all the same.
func (c *Client) AmbiguityWarnings(ctx context.Context, name string) []string {
	urls, err := c.taggedURLs(ctx, name)
	if err != nil {
		return []string{fmt.Sprintf("cannot check whether the tag is ambiguous: %v", err)}
	}
	own := c.Origin() + c.Prefix()
	var warnings []string
	for _, other := range urls {
		if other == own || !objecturl.Overlap(own, other) {
			continue
		}
		narrower := max(own, other)
		warnings = append(warnings, fmt.Sprintf(
			"%s also has the tag %s, so reading that tag under %s fails as ambiguous; "+
				"run kvctl tag %s --delete %[2]s, and choose another name",
			other, name, narrower, shellword.Quote(own)))
	}
	return warnings
}

// taggedURLs returns the sorted URLs that have a tag, among those that contain c's or lie in its namespace.
func (c *Client) taggedURLs(ctx context.Context, name string) ([]string, error) {
	c, origin, err := c.connectOrigin(ctx, "list tags")
	if err != nil {
		return nil, err
	}
	above, _, err := origin.Tags(ctx, name, c.Prefix(), read.Linearizable)
	if err != nil {
		return nil, err
	}
	catalog, err := origin.Catalog(ctx, read.Linearizable)
	if err != nil {
		return nil, err
	}
	var urls []string
	for _, tag := range above {
		urls = append(urls, tag.GetUrl())
	}
	for _, tag := range catalog.GetTags() {
		if tag.GetName() == name {
			urls = append(urls, tag.GetUrl())
		}
	}
	slices.Sort(urls)
	return slices.Compact(urls), nil
}
