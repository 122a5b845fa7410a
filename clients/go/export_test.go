package evenkeel

// StreamedRequests counts the requests that the client's current streams have taken.
func StreamedRequests(c *Client) (count uint64) {
	c.cluster.links.mu.Lock()
	defer c.cluster.links.mu.Unlock()
	for l := range c.cluster.links.open {
		l.shared.mu.Lock()
		for _, s := range []*requestStream{l.shared.current, l.shared.successor} {
			if s != nil {
				count += s.lastTag
			}
		}
		l.shared.mu.Unlock()
	}
	return count
}

// AddCallers makes the client's connections act as if they had so many more gets and writes in flight.
func AddCallers(c *Client, count int32) {
	c.cluster.links.mu.Lock()
	defer c.cluster.links.mu.Unlock()
	for l := range c.cluster.links.open {
		l.shared.callers.Add(count)
	}
}

// OpenCalls counts the calls and watches that are using the client's connections.
func OpenCalls(c *Client) (count int) {
	c.cluster.links.mu.Lock()
	defer c.cluster.links.mu.Unlock()
	for l := range c.cluster.links.open {
		count += l.users
	}
	return count
}
