package evenkeel.client;

/**
 * Keys that agree in {@code prefix}, and in so many further parts between slashes, share a
 * partition.
 */
public record Colocation(String prefix, int segments) {}
