package evenkeel

// StreamedRequests counts the requests that the client's current streams have taken.
func StreamedRequests(c *Client) (count uint64) {
	for _, w := range c.cluster.lanes.Range {
		w := w.(*lane)
		w.mu.Lock()
		if w.current != nil {
			count += w.current.lastTag
		}
		w.mu.Unlock()
	}
	return count
}

// OpenWatches counts the watches that are using the client's connections.
func OpenWatches(c *Client) (count int) {
	c.cluster.links.mu.Lock()
	defer c.cluster.links.mu.Unlock()
	for l := range c.cluster.links.open {
		if l.purpose == forWatches {
			count += l.users
		}
	}
	return count
}
