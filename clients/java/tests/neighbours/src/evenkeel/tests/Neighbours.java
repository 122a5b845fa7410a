package evenkeel.tests;

import evenkeel.client.Client;
import io.camunda.client.CamundaClient;
import io.camunda.client.api.response.StatusResponse;
import java.net.URI;
import java.time.Duration;
import org.springframework.boot.Banner;
import org.springframework.boot.SpringApplication;
import org.springframework.context.annotation.Bean;

/**
 * One Spring Boot program with Camunda's client and ours, under Spring Boot's dependency versions.
 */
public class Neighbours {
  @Bean
  Cluster cluster() throws Exception {
    return Cluster.start(1, 3, false);
  }

  @Bean
  Client evenkeel(Cluster cluster) {
    return cluster.client().build();
  }

  @Bean
  CamundaClient camunda(Cluster cluster) {
    return CamundaClient.newClientBuilder()
        .applyEnvironmentVariableOverrides(false)
        .grpcAddress(URI.create("http://" + cluster.gateway()))
        .restAddress(URI.create(cluster.api()))
        .defaultRequestTimeout(Duration.ofMinutes(1))
        .build();
  }

  public static void main(String[] args) throws Exception {
    var application = new SpringApplication(Neighbours.class);
    application.setBannerMode(Banner.Mode.OFF);
    try (var context = application.run()) {
      CamundaClient camunda = context.getBean(CamundaClient.class);
      expect(1L, context.getBean(Client.class).increment("hits", 1));
      expect(3, camunda.newTopologyRequest().useGrpc().send().join().getPartitionsCount());
      expect(3, camunda.newTopologyRequest().useRest().send().join().getPartitionsCount());
      Cluster.until(
          () -> camunda.newStatusRequest().send().join().getStatus() == StatusResponse.Status.UP);
      context.getBean(Cluster.class).killBrokers();
      Cluster.until(
          () -> camunda.newStatusRequest().send().join().getStatus() == StatusResponse.Status.DOWN);
    }
  }

  private static void expect(Object wanted, Object found) {
    if (!wanted.equals(found)) {
      throw new AssertionError("expected " + wanted + ", but found " + found);
    }
  }
}
