package evenkeel

// StreamedWrites counts the writes that the client's open streams have carried.
func StreamedWrites(c *Client) (count uint64) {
	c.cluster.links.mu.Lock()
	defer c.cluster.links.mu.Unlock()
	for l := range c.cluster.links.open {
		l.writes.mu.Lock()
		if l.writes.stream != nil {
			count += l.writes.stream.tags
		}
		l.writes.mu.Unlock()
	}
	return count
}
