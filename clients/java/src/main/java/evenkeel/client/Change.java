package evenkeel.client;

/**
 * One event of a watch.
 *
 * @param entry for a delete, the key and its last version, without a value
 * @param expired whether the delete is the end of a TTL
 */
public record Change(Entry entry, boolean deleted, boolean expired) {}
