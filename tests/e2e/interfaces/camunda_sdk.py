"""Calls one method of Camunda's unmodified Python SDK, and prints what the SDK parsed as JSON.

Usage: camunda_sdk.py URL METHOD ARGUMENTS, where ARGUMENTS is a JSON object of keyword arguments.
"""

import json
import sys

from camunda_orchestration_sdk import CamundaClient, errors, models


def main():
    url, method, arguments = sys.argv[1], sys.argv[2], json.loads(sys.argv[3])
    if "data" in arguments:
        arguments["data"] = models.ClusterRebalanceRequest(**arguments["data"])
    client = CamundaClient(configuration={"CAMUNDA_REST_ADDRESS": url, "CAMUNDA_AUTH_STRATEGY": "NONE"})
    try:
        result = getattr(client, method)(**arguments).to_dict()
    except errors.ApiError as error:
        result = {"raised": type(error).__name__, "problem": error.parsed.to_dict()}
    print(json.dumps(result))


main()
