//! An [`Operation`] pairs a handler with its description, so that the routers and the OpenAPI document are
//! built from the same list.

use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::Method;
use axum::routing::{self, MethodRouter};
use evenkeel_api::problem::Problem;
use evenkeel_transport::Need;
use utoipa::ToSchema;
use utoipa::openapi::path::{self, ParameterBuilder, ParameterIn};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::{Content, Header, ObjectBuilder, Ref, RefOr, Required, Response, Schema, Type};

use super::api_error;
use super::errors::SharedError;
use super::rules::Rules;
use super::state::SharedState;

/// A port that serves HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Port {
    Api,
    GatewayMonitoring,
    BrokerMonitoring,
}

/// The monitoring ports of gateways and of brokers.
pub(super) const MONITORING: &[Port] = &[Port::GatewayMonitoring, Port::BrokerMonitoring];

/// One method on one path.
pub(super) struct Operation {
    pub(super) method: Method,
    /// In the syntax of axum's router.
    pub(super) path: &'static str,
    pub(super) ports: &'static [Port],
    pub(super) rules: Rules,
    /// `None` if only brokers serve it.
    pub(super) handler: Option<MethodRouter<SharedState>>,
    /// The id, the summary, the parameters and the request body.
    pub(super) request: path::OperationBuilder,
    pub(super) responses: Vec<(u16, Response)>,
    pub(super) errors: Vec<SharedError>,
    /// The named schemas that it refers to.
    pub(super) schemas: Vec<(String, RefOr<Schema>)>,
}

macro_rules! constructors {
    ($($name:ident: $method:ident),*) => {$(
        /// An operation of the API port.
        pub(super) fn $name<T: 'static>(path: &'static str, handler: impl Handler<T, SharedState>, rules: Rules) -> Operation {
            Operation::new(Method::$method, path, Some(route(Method::$method, handler))).under(rules)
        }
    )*};
}

constructors!(put: PUT, post: POST, patch: PATCH, delete: DELETE);

/// A read on the API port.
pub(super) fn get<T: 'static>(path: &'static str, handler: impl Handler<T, SharedState>) -> Operation {
    Operation::new(Method::GET, path, Some(route(Method::GET, handler)))
}

/// A `GET` that only brokers serve. The gateway's document describes their monitoring port too.
pub(super) fn get_on_brokers(path: &'static str) -> Operation {
    Operation::new(Method::GET, path, None).on(&[Port::BrokerMonitoring])
}

fn route<T: 'static>(method: Method, handler: impl Handler<T, SharedState>) -> MethodRouter<SharedState> {
    let filter = method.try_into().expect("axum routes every standard method");
    routing::on(filter, |State(state), request: Request| api_error::call(handler, request, state))
}

impl Operation {
    fn new(method: Method, path: &'static str, handler: Option<MethodRouter<SharedState>>) -> Self {
        Self {
            method,
            path,
            ports: &[Port::Api],
            rules: Rules::role(evenkeel_transport::Role::Read),
            handler,
            request: path::OperationBuilder::new(),
            responses: Vec::new(),
            errors: Vec::new(),
            schemas: Vec::new(),
        }
    }

    pub(super) fn under(self, rules: Rules) -> Self {
        Self { rules, ..self }
    }

    /// Admits tokens that are limited to prefixes. The handler must check every key.
    pub(super) fn keyed(mut self) -> Self {
        if let Need::Role(role) = self.rules.need {
            self.rules.need = Need::Keyed(role);
        }
        self
    }

    /// Serves it on these ports in place of the API port.
    pub(super) fn on(self, ports: &'static [Port]) -> Self {
        Self { ports, ..self }
    }

    /// `id` is the published `operationId`.
    pub(super) fn named(self, id: &str, summary: &str) -> Self {
        Self { request: self.request.operation_id(Some(id)).summary(Some(summary)), ..self }
    }

    pub(super) fn description(self, text: &str) -> Self {
        Self { request: self.request.description(Some(text)), ..self }
    }

    pub(super) fn path_parameter(self, name: &str, schema: ObjectBuilder, description: &str) -> Self {
        self.parameter(ParameterIn::Path, name, schema, description)
    }

    pub(super) fn query(self, name: &str, schema: ObjectBuilder, description: &str) -> Self {
        self.parameter(ParameterIn::Query, name, schema, description)
    }

    pub(super) fn header(self, name: &str, schema: ObjectBuilder, description: &str) -> Self {
        self.parameter(ParameterIn::Header, name, schema, description)
    }

    fn parameter(self, place: ParameterIn, name: &str, schema: ObjectBuilder, description: &str) -> Self {
        let required = if place == ParameterIn::Path { Required::True } else { Required::False };
        let parameter = ParameterBuilder::new().name(name).parameter_in(place).required(required);
        let parameter = parameter.schema(Some(schema)).description(Some(description));
        Self { request: self.request.parameter(parameter), ..self }
    }

    /// An optional request body.
    pub(super) fn body(self, media_type: &str, content: Content, description: &str) -> Self {
        let body = RequestBodyBuilder::new().description(Some(description)).required(Some(Required::False));
        Self { request: self.request.request_body(Some(body.content(media_type, content).build())), ..self }
    }

    /// An optional request body in JSON.
    pub(super) fn json_body<T: ToSchema>(self, description: &str) -> Self {
        self.with_schema::<T>().body("application/json", reference::<T>(), description)
    }

    /// Adds a response. [`Self::content`] and [`Self::response_header`] describe it further.
    pub(super) fn response(mut self, status: u16, description: &str) -> Self {
        self.responses.push((status, Response::new(description)));
        self
    }

    /// Adds a media type to the last response.
    pub(super) fn content(mut self, media_type: &str, content: Content) -> Self {
        self.last_response().content.insert(media_type.to_owned(), content.into());
        self
    }

    /// Adds a header to the last response.
    pub(super) fn response_header(mut self, name: &str, schema: ObjectBuilder, description: &str) -> Self {
        self.last_response().headers.insert(name.to_owned(), header(schema, description).into());
        self
    }

    fn last_response(&mut self) -> &mut Response {
        &mut self.responses.last_mut().expect("a response is added before its details").1
    }

    /// Adds a response whose body is a `T`.
    pub(super) fn typed<T: ToSchema>(self, status: u16, media_type: &str, description: &str) -> Self {
        self.with_schema::<T>().response(status, description).content(media_type, reference::<T>())
    }

    pub(super) fn json<T: ToSchema>(self, status: u16, description: &str) -> Self {
        self.typed::<T>(status, "application/json", description)
    }

    /// Adds an error response of this operation alone.
    pub(super) fn problem(self, status: u16, description: &str) -> Self {
        self.typed::<Problem>(status, "application/problem+json", description)
    }

    /// Adds a 200 whose body is text.
    pub(super) fn text(self, media_type: &str, description: &str) -> Self {
        self.response(200, description).content(media_type, Content::new(Some(string())))
    }

    pub(super) fn errors(mut self, errors: &[SharedError]) -> Self {
        self.errors.extend(errors);
        self
    }

    /// Adds the schema of `T`, and those that it refers to, to the document.
    pub(super) fn with_schema<T: ToSchema>(mut self) -> Self {
        self.schemas.push((T::name().into_owned(), T::schema()));
        T::schemas(&mut self.schemas);
        self
    }
}

/// Content that refers to the schema of `T` by name.
pub(super) fn reference<T: ToSchema>() -> Content {
    Content::new(Some(Ref::from_schema_name(T::name())))
}

pub(super) fn header(schema: ObjectBuilder, description: &str) -> Header {
    let mut header = Header::new(schema);
    header.description = Some(description.to_owned());
    header
}

pub(super) fn string() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::String)
}

pub(super) fn one_of(values: &[&str]) -> ObjectBuilder {
    string().enum_values(Some(values.iter().copied()))
}

pub(super) fn integer_from(minimum: u32) -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(minimum))
}

/// A boolean that is false by default.
pub(super) fn switch() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Boolean).default(Some(false.into()))
}
